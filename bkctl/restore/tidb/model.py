"""The request and the result of `restore --tidb`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import Struct

from bkctl.clients.sql import SqlServer
from bkctl.remote.read_place import ReadPlace
from bkctl.restore.cluster.checks.space import SpaceEstimate
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.left_sql import LeftSql
from bkctl.restore.plan import RestorePlan
from bkctl.storage.spec import StorageSpec
from bkctl.tidb.rewrite.rename_rules import Renames, TableName
from bkctl.user_data import private, unmarked
from bkctl.verdict.notice import Message
from bkctl.verify.files.file import Finding

COMPARISON, ADMIN_CHECK = "comparison", "admin_check"


class Flashback(Struct, frozen=True):
    """The `statements` with which TiDB brings back selected `tables` of one database.

    - `dropped_ts`: the time of their first DROP or TRUNCATE.
    - `seconds_left`: the least time until GC passes it, or None if GC is off.
    - `after_restore`: the statements for a cluster in which the restore has taken its names, if
      any work there.
    - `lost_partitions`: the tables' partitions in the backup that the statements do not return.
    """

    tables: tuple[TableName, ...]
    dropped_ts: int
    seconds_left: float | None
    statements: tuple[str, ...]
    after_restore: tuple[str, ...]
    lost_partitions: tuple[tuple[TableName, str], ...]


class Flashbacks(Struct, frozen=True):
    """What a search for tables that TiDB can still bring back has `found`.

    `others` counts further dropped tables. `obstacle` says why the search is incomplete.
    """

    found: tuple[Flashback, ...] = ()
    others: int = 0
    obstacle: str = ""


class TablesRequest(Struct, frozen=True):
    """The options of `restore --tidb`, which restores tables into a running TiDB cluster.

    - `into`: the backup to restore, and the target cluster.
    - `sql`: the cluster's TiDB server.
    - `renames`: any new table names.
    - `empty_indexes`: the table and index IDs of indexes whose entries the backup does not have.
    - `on_flashbacks`: is told first which selected tables TiDB itself can still bring back.
    - `log`: the log backup that the user has named, which may be that of the cluster's task.
    - `replaces`: whether --replace allows the restore to replace what exists in the cluster.
    - `has_accounts`: whether the command restores accounts after the tables.
    - `dropped_ids`: with --before-drop, the tables and partitions that the statement is known to
      have removed.
    """

    into: ClusterRequest
    sql: SqlServer
    renames: Renames
    empty_indexes: frozenset[tuple[int, int]] = frozenset()
    on_flashbacks: Callable[[Flashbacks], None] | None = None
    log: StorageSpec | None = None
    replaces: bool = False
    has_accounts: bool = False
    dropped_ids: frozenset[int] | None = None


class RestoredTable(Struct, frozen=True):
    """The outcome of restoring one table, view or sequence into TiDB.

    - `old_name`, `new_name`: its names in the backup and in the cluster.
    - `rows`, `size`: the row count and the bytes of keys and values; None if unknown, and for
      views and sequences.
    - `notes`: how the restored table differs from the original.
    - `problem`: describes a check that failed after the data was loaded.
    - `temporary`: the temporary name that the table keeps after a failed check.
    - `left_out`: the reason why the table is not restored at all.
    - `written_for`: the subscribers, or the TiKV release, for which it is written as transactions.
    - `enable_ttl`: the statement that turns its TTL on, if the restore has left that off.
    - `copied_to`: the log backup task whose storage gets its ingested files.
    - `checks`: those that it has passed, of `COMPARISON` and `ADMIN_CHECK`.
    """

    old_name: str
    new_name: str
    kind: str
    rows: int | None = None
    size: int | None = None
    notes: tuple[Message, ...] = ()
    problem: str = ""
    temporary: str = ""
    left_out: str = ""
    written_for: tuple[str, ...] = ()
    enable_ttl: str = ""
    copied_to: str = ""
    checks: tuple[str, ...] = ()


class Orphans(Struct, frozen=True):
    """The rows of the table `child` for which its `foreign_key` finds no row in `parent`.

    `query` counts them. `rows` is its result, or None if the `obstacle` has prevented it.
    """

    child: str
    foreign_key: str
    parent: str
    query: str
    rows: int | None = None
    obstacle: str = ""

    @property
    def warning(self) -> str:
        """The message for the user, which is empty if every row has its parent."""
        key = f"foreign key {private(ascii(unmarked(self.foreign_key)))}"
        what = f"rows of {self.child} without a row in {self.parent} ({key})"
        if self.rows is None:
            return f"the {what} were not counted ({self.obstacle}); run: {self.query}"
        advice = f"Delete them, or restore their parents. They were counted by: {self.query}"
        return f"{what}: {self.rows:,}. {advice}" if self.rows else ""


class Replacement(Struct, frozen=True):
    """What --replace has done with the cluster's own tables, or would do.

    - `tables`: for each replaced table and view, the name under which it is kept, or "".
    - `why_kept`: the reason to keep the old tables, or "".
    - `drop`: the statement that drops the kept tables, with those of earlier runs, or "".
    - `children`: the live tables whose foreign keys have moved to new parents.
    - `staying`: the tables that the filter selects, but that the backup lacks.
    """

    tables: Mapping[str, str]
    why_kept: str
    drop: str
    children: tuple[str, ...]
    staying: tuple[str, ...]


class TablesResult(Struct, frozen=True):
    """The outcome of `restore --tidb`, with one entry per table in `tables`.

    `findings` lists corruption in the backup. If there is any, no table was created.
    `check_seconds` is the part of `seconds` that TiDB spent in ADMIN CHECK TABLE. `problems` are
    about tables that a damaged backup may have lost entirely, or that are not as they were defined.
    `taken_up` is the size of the keys and values that an earlier, interrupted restore had loaded.
    `warnings` are about the cluster's log backup tasks and changefeeds. `orphans` has an entry for
    each foreign key between a restored table and a live one. `notes` are further warnings.
    `pairs_read` counts the pairs that were compared. `statements` put the rows that the live
    tables have lost back into them. `run_id` identifies the cluster and the selection,
    and with --replace is the same for every backup.
    `bypasses_subscriber` means that a log backup task or a changefeed lacks ingested rows.
    `left_sql` has all statements that the user has to run. `stops_ttl` is false if TTL is off only
    in tables that replace ones in which it was off too.
    """

    plan: RestorePlan
    cluster_id: int = 0
    tables: tuple[RestoredTable, ...] = ()
    findings: tuple[Finding, ...] = ()
    seconds: float = 0.0
    check_seconds: float = 0.0
    problems: tuple[str, ...] = ()
    route: ReadPlace = ReadPlace()
    taken_up: int = 0
    warnings: tuple[str, ...] = ()
    orphans: tuple[Orphans, ...] = ()
    space: SpaceEstimate | None = None
    pairs_read: int | None = None
    statements: tuple[str, ...] = ()
    notes: tuple[Message, ...] = ()
    run_id: str = ""
    bypasses_subscriber: bool = False
    left_sql: tuple[LeftSql, ...] = ()
    replacement: Replacement | None = None
    stops_ttl: bool = True

    @property
    def needs_attention(self) -> bool:
        """Whether the user has to repair or restore something, in the cluster or downstream."""
        is_partial = bool(self.left_out or self.problems) or self.plan.is_inexact
        may_have_orphans = any(each.rows != 0 for each in self.orphans)
        return is_partial or self.bypasses_subscriber or may_have_orphans

    @property
    def is_different(self) -> bool:
        """Whether any restored table failed a final check, such as ADMIN CHECK TABLE."""
        return any(each.problem for each in self.tables)

    @property
    def left_out(self) -> list[RestoredTable]:
        """The selected tables that could not be restored and were skipped."""
        return [each for each in self.tables if each.left_out]
