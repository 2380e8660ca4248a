"""Finds the system tables without which a restored TiDB does not start, or admits nobody.

With a backup's meta keys, TiDB takes the cluster for bootstrapped, and fills no system table. It
exits if mysql.tidb lacks the rows `system_tz` and `new_collation_enabled`, and it creates no root
account in an empty mysql.user.

Source: `bootstrapSessionImpl` in TiDB's session.go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec import Struct

from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import ALL_KEYS, KeyRange
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.restore.cluster.advice import SYSTEM_TABLES, Commands
from bkctl.restore.plan import RestorePlan
from bkctl.storage.base import DeniedError, UnreadableFileError
from bkctl.tidb.rewrite.compare_layout import has_rows
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META_KEYS, TablePart
from bkctl.user_data import private

_ESSENTIAL = ("mysql.tidb", "mysql.user")
_GRANTS = "db tables_priv columns_priv global_priv global_grants role_edges default_roles"
_CHECKED = (*_ESSENTIAL, *(f"mysql.{each}" for each in ("global_variables", *_GRANTS.split())))
_MOST_NAMES = 3
UNREADABLE = CorruptionError, DamagedBackupError, DeniedError, UnreadableFileError


class MissingTables(Struct, frozen=True):
    """The system tables whose rows the cluster will not have after a restore.

    - `unselected`: those that a further restore of the same backup can add.
    - `absent`: those that the backup lacks.
    - `problem`: why they could not be determined.
    """

    unselected: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    problem: str = ""

    @classmethod
    def of(
        cls, plan: RestorePlan, chain: ChainReader, is_in_cluster: Callable[[KeyRange], bool]
    ) -> MissingTables:
        """Compare the system tables in the backup's schemas with the plan and the cluster."""
        complete = plan.loaded.coverage.complete_keys
        if not ALL_KEYS - (plan.requested & complete):
            return cls()
        unselected, absent = list[str](), list[str]()
        try:
            for table in ChainReader(plan.schemas, chain.cipher).tables(
                TableFilter.parse(_CHECKED)
            ):
                name, keys, rows = table.full_name, keys_of_ids([table.id]), _rows(table.id)
                others = (keys - plan.requested).ranges
                if any(is_backed_up(chain, e) and not is_in_cluster(e) for e in others):
                    unselected.append(name)
                elif (
                    keys - complete
                    and (keys & plan.requested or name in _ESSENTIAL)
                    and next(chain.pairs(rows.start_key, rows.end_key), None) is None
                    and not is_in_cluster(rows)
                ):
                    absent.append(name)
        except UNREADABLE as e:
            return cls(problem=str(e))
        return cls(tuple(unselected), tuple(absent))

    @property
    def is_unusable(self) -> bool:
        """Whether no restore of this backup without --tidb gives a TiDB that admits anybody."""
        return any(each in _ESSENTIAL for each in self.absent)

    def describe(self, commands: Commands) -> Iterator[str]:
        """Yield warnings that say what TiDB will lack, and what to run."""
        if self.problem:
            yield (
                f"cannot check that TiDB gets the system tables that it needs: {self.problem}; "
                "check the backup with bkctl verify"
            )
        if self.is_unusable:
            names = tuple(each for each in self.absent if each in _ESSENTIAL)
            yield (
                f"the backup has no rows of {' and '.join(names)}, so after this restore "
                f"{_effect(names)}. For a usable cluster, {commands.instead()}"
            )
            return
        if self.absent:
            yield (
                f"the backup has no rows of {', '.join(self.absent)}, so after this restore "
                f"{_effect(self.absent)}; set them again"
            )
        if self.unselected:
            yield (
                f"this restore leaves out system tables, without which {_effect(self.unselected)}. "
                f"Before you start TiDB, run: {commands.of(*SYSTEM_TABLES, '--into-nonempty')}"
            )


def is_backed_up(chain: ChainReader, keys: KeyRange) -> bool:
    """Return whether a backup of the chain has one of `keys`, and no filter has dropped them since.

    Unlike a read of the chain, this finds keys that a replay of a log did not select.
    """
    backups = (
        BackupSnapshot(e.backup_dir, e.meta.files, chain.cipher) for e in chain.chain.backups
    )
    return not chain.coverage.excluded.has(keys) and any(
        next(each.versions(keys.start_key, keys.end_key, ahead=False), None) is not None
        for each in backups
    )


def has_accounts(chain: ChainReader) -> bool:
    """Return whether the backup has rows of mysql.user."""
    found = chain.tables(TableFilter.parse(["mysql.user"]))
    return any(is_backed_up(chain, _rows(each.id)) for each in found)


def describe_empty_tables(plan: RestorePlan, chain: ChainReader) -> Iterator[str]:
    """Yield a warning if the restored schemas have tables that the backup's filter left out."""
    if not (excluded := plan.loaded.coverage.excluded) or not plan.requested & META_KEYS:
        return
    # One at a time, because the parsed definitions of a large cluster take gigabytes.
    tables = SchemaReader(ChainReader(plan.schemas, chain.cipher).pairs).all_tables(
        Needed(database=lambda each: not each.is_system), keep_unreadable=True
    )
    names = [
        private(each.full_name)
        for each in tables
        if not each.problem and is_excluded(each, excluded) and has_rows(each)
    ]
    if names:
        more = len(names) - _MOST_NAMES
        yield (
            "TiDB will show the tables that the backup's --filter left out, but without rows: "
            + ", ".join(names[:_MOST_NAMES])
            + f" and {more:,} more" * (more > 0)
            + "; drop them, or restore them from another backup with --tidb"
        )


def _rows(table_id: int) -> KeyRange:
    return KeyRange(TablePart(table_id).prefix, TablePart(table_id).end)


def _effect(names: tuple[str, ...]) -> str:
    if "mysql.tidb" in names:
        return "TiDB cannot start"
    if "mysql.user" in names:
        return "nobody can log in to TiDB, not even root"
    return "privileges or global variables are missing"
