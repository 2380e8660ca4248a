"""Restores tables from a backup into a running TiDB cluster, alongside its existing tables.

1. choose    select tables by their names at the backup timestamp, and apply the rename rules
2. check     check that the API version and collation setting match, and that the names are free
3. create    create the tables in TiDB under temporary names, and read their new IDs from TiKV
4. load      rewrite rows and indexes with the new IDs, and ingest them at a new commit timestamp
5. finish    have TiDB check the indexes and count the rows, then rename the tables

Indexes that may disagree with the rows of a damaged backup are not loaded; TiDB builds them.

A table that cannot be restored is reported and skipped, and does not stop the others.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.maintain.check.file import Finding
from bkctl.process import interrupts
from bkctl.repository.read.chain_damage import keys_of
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.damaged_tables import (
    DamageFinder,
    TableDamage,
    describe_lost_definitions,
    describe_table_damage,
)
from bkctl.restore.cluster.hosts import HostWork, Route, choose_route
from bkctl.restore.cluster.preflight import Reader, check_layout
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.plan import RestorePlan, planning
from bkctl.restore.tidb.create_tables import NewTables
from bkctl.restore.tidb.load import LAYOUT, Moving, TableLoader
from bkctl.restore.tidb.next_ids import find_low_counters, raise_counters, with_ids_in_use
from bkctl.restore.tidb.rewrite_pool import RewritePool
from bkctl.restore.tidb.rewrite_worker import Slice, SliceMade
from bkctl.restore.tidb.select_tables import ALL_BUT_SYSTEM, ChosenTable, choose_tables
from bkctl.restore.tidb.table_sizes import KnownSizes, TableSize
from bkctl.storage.url import open_storage
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.rewrite.compare_created import differences, losses
from bkctl.tidb.rewrite.id_mapping import indexes_to_rebuild, moved_parts
from bkctl.tidb.rewrite.rename_rules import Renames, TableName
from bkctl.tidb.row.collations import new_collations
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader
from bkctl.tidb.schema.table_info import Index, Table, read_model
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import table_prefix
from bkctl.tikv.pd import PdClient
from bkctl.tikv.sql import SqlClient, SqlServer, StatementRejectedError
from bkctl.tikv.tikv import StoreClient

Warn = Callable[[str], None]


class TablesRequest(Struct, frozen=True):
    """The options of `restore --tidb`, which restores tables into a running TiDB cluster.

    - `into`: the backup to restore, and the target cluster.
    - `sql`: the cluster's TiDB server.
    - `renames`: any new table names.
    - `empty_indexes`: the table and index IDs of indexes whose entries the backup does not have.
    """

    into: ClusterRequest
    sql: SqlServer
    renames: Renames
    empty_indexes: frozenset[tuple[int, int]] = frozenset()


class RestoredTable(Struct, frozen=True):
    """The outcome of restoring one table, view or sequence into TiDB.

    - `old_name`, `new_name`: its names in the backup and in the cluster.
    - `rows`, `size`: the row count and the bytes of keys and values; None if unknown, and for
      views and sequences.
    - `notes`: how the restored table differs from the original.
    - `problem`: describes a check that failed after the data was loaded.
    - `temporary`: the temporary name that the table keeps after a failed check.
    - `left_out`: the reason why the table is not restored at all.
    """

    old_name: str
    new_name: str
    kind: str
    rows: int | None = None
    size: int | None = None
    notes: tuple[str, ...] = ()
    problem: str = ""
    temporary: str = ""
    left_out: str = ""


class TablesResult(Struct, frozen=True):
    """The outcome of `restore --tidb`, with one entry per table in `tables`.

    `findings` lists corruption in the backup. If there is any, no table was created.
    `check_seconds` is the part of `seconds` that TiDB spent in ADMIN CHECK TABLE. `problems` are
    about tables that a damaged backup may have lost entirely, or that are not as they were defined.
    """

    plan: RestorePlan
    cluster_id: int = 0
    tables: tuple[RestoredTable, ...] = ()
    findings: tuple[Finding, ...] = ()
    seconds: float = 0.0
    check_seconds: float = 0.0
    problems: tuple[str, ...] = ()
    route: Route = Route()

    @property
    def is_different(self) -> bool:
        """Whether any restored table failed a final check, such as ADMIN CHECK TABLE."""
        return any(each.problem for each in self.tables)

    @property
    def left_out(self) -> list[RestoredTable]:
        """The selected tables that could not be restored and were skipped."""
        return [each for each in self.tables if each.left_out]


def plan_tables(request: TablesRequest) -> TablesResult:
    """Return the result of a dry run of `restore_tables`, without changing the cluster."""
    started_at = time.monotonic()
    with ExitStack() as stack:
        storage = stack.enter_context(open_storage(request.into.what.storage))
        plan = stack.enter_context(planning(request.into.what, storage))
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        run = _TableRestore(request, plan, stack, lambda message: None)
        run.check()
        run.estimate()
        return run.result(started_at)


def restore_tables(request: TablesRequest, warn: Warn) -> TablesResult:
    """Restore the selected tables into a running TiDB, and return the outcome for each table.

    Raise UsageError with the cluster unchanged, or ClusterError if the cluster rejects the data. In
    that case `warn` receives the SQL statements that remove the incomplete tables.
    """
    started_at = time.monotonic()
    # Fork the workers before any connection or thread exists.
    with ExitStack() as stack:
        movers = stack.enter_context(RewritePool(request.into.what.jobs))
        storage = stack.enter_context(open_storage(request.into.what.storage))
        plan = stack.enter_context(planning(request.into.what, storage))
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        run = _TableRestore(request, plan, stack, warn)
        run.check()
        run.restore(movers)
        return run.result(started_at)


class _TableRestore:
    """Creates the selected tables in the target cluster, loads their data and checks them."""

    def __init__(
        self,
        request: TablesRequest,
        plan: RestorePlan,
        stack: ExitStack,
        warn: Warn,
    ) -> None:
        into = request.into
        self._request, self._plan, self._warn = request, plan, warn
        self._reader = ChainReader(plan.loaded, into.what.cipher)
        _check_has_tables(self._reader)
        self._schemas = SchemaReader(ChainReader(plan.schemas, into.what.cipher).pairs)
        wanted = into.what.tables or TableFilter.parse(ALL_BUT_SYSTEM)
        newest, self._meta = self._reader.newest
        self._chosen = choose_tables(
            self._schemas, newest, wanted, request.renames, self._reader.end_ts
        )
        self._pd = stack.enter_context(PdClient(into.pd, into.tls))
        self._stores = StoreClient(self._pd)
        self._sql = stack.enter_context(SqlClient(request.sql))
        self._tables = NewTables(self._sql, self._chosen, self._pd.tso() >> 18)
        self._sizes: dict[TableName, TableSize] = {}
        self._names = {each.table.id: each.new_name for each in self._chosen}
        self._created: dict[TableName, Table] = {}
        self._problems: dict[TableName, str] = {}
        self._damage: dict[TableName, TableDamage] = {}
        self._inexact: list[str] = []
        self._route = Route()
        self._hosts: HostWork | None = None
        if plan.losses:
            self._examine_damage(wanted)

    def _examine_damage(self, wanted: TableFilter) -> None:
        """Find the selected tables that lost, uncertain or older keys affect, and note that."""
        losses = self._plan.losses
        if databases := self._schemas.databases:
            selected = [each for each in databases if wanted.may_take_from(each.name)]
            self._inexact += describe_lost_definitions(losses, selected)
        finder = DamageFinder(losses, self._reader)
        for each in self._tables.remaining:
            database_id = each.database_info["id"]
            assert isinstance(database_id, int)
            if finder.affects(database_id, _physical_ids(each.table)):
                damage = self._damage[each.new_name] = finder.examine(database_id, each.table)
                notes = self._tables.notes[each.new_name]
                notes += describe_table_damage(each.table, damage)
                if names := [repr(index.name.text) for index in self._unreliable(each)]:
                    notes.append(f"TiDB builds these indexes from the rows: {', '.join(names)}")
                if each.table.sequence is not None and damage.has_doubted_counters:
                    self._inexact.append(f"table {each.display_name}: its counter is damaged")

    def _unreliable(self, each: ChosenTable) -> list[Index]:
        """Return the indexes whose entries in the backup may disagree with the table's rows."""
        damage = self._damage.get(each.new_name)
        return [
            index
            for index in each.table.indexes
            if (each.table.id, index.id) in self._request.empty_indexes
            or (damage is not None and not damage.is_consistent(index))
        ]

    def check(self) -> None:
        """Raise UsageError unless the selected tables can be restored into the cluster."""
        check_layout(self._pd, LAYOUT)
        self._check_any_remains()
        self._check_covered()
        self._check_collations()
        self._tables.check_privileges()
        self._tables.check_absent()
        into = self._request.into
        self._route, self._hosts = choose_route(into, self._plan, self._stores, LAYOUT, self._warn)

    def _check_any_remains(self) -> None:
        """Raise UsageError, with each table's reason, if no selected table can be restored."""
        if self._tables.left_out and not self._tables.remaining:
            reasons = self._tables.left_out.items()
            raise UsageError(
                "; ".join(f"cannot restore table {'.'.join(name)}: {why}" for name, why in reasons)
            )

    def _check_covered(self) -> None:
        """Raise UsageError if the backup does not cover all keys of a selected table.

        A backup may be missing Regions that another store leads. Backups taken by br always cover
        the tables that they list. Lost keys are accepted, and so is any gap of a partial backup
        that leaves some of a table.
        """
        lost = keys_of(self._plan.losses.lost)
        for each in self._tables.remaining if self._schemas.databases else ():
            if self._reader.is_partial and each.new_name in self._damage:
                continue
            for table_id in _physical_ids(each.table) if each.has_rows else ():
                keys = table_prefix(table_id), table_prefix(table_id + 1)
                if self._reader.not_covered(*keys) - lost:
                    raise UsageError(
                        f"{'.'.join(each.old_name)} is not completely covered by the backup "
                        "(bkctl show lists the gaps), so it cannot be restored. Select other "
                        "tables with --filter"
                    )

    def _check_collations(self) -> None:
        """Raise UsageError if the backup and the cluster use different collation frameworks.

        TiDB's new collations change how keys are encoded. The check passes if the backup's setting
        is unknown.
        """
        recorded = self._meta.tables.new_collations if self._meta.tables else ""
        in_backup = recorded.lower() == "true" if recorded else new_collations(self._schemas)
        found = self._sql.rows(
            "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'new_collation_enabled'"
        )
        in_cluster = bool(found) and str(found[0][0]).lower() == "true"
        if in_backup is not None and in_backup != in_cluster:
            raise UsageError(
                "cannot restore the tables: new_collations_enabled_on_first_bootstrap is "
                f"{str(in_backup).lower()} in the backup, but {str(in_cluster).lower()} in the "
                "cluster, so their keys are encoded differently. Export the tables as SQL with "
                "bkctl export and load that instead"
            )

    def estimate(self) -> None:
        """Estimate each table's row count and size from backupmeta, for a dry run's report.

        Tables whose size cannot be derived from backupmeta get no estimate.
        """
        known = KnownSizes(self._plan)
        for each in self._tables.with_rows:
            if (size := known.of(_physical_ids(each.table))) is not None:
                self._sizes[each.new_name] = size

    def restore(self, movers: RewritePool) -> None:
        """Create the tables, load them, and rename those that pass TiDB's checks."""
        is_done = False
        try:
            self._load(self._create(), movers)
            self._complete_tables()
            interrupts.settle()
            tables = self._tables.with_rows
            self._tables.finish([each for each in tables if each.new_name not in self._problems])
            is_done = True
        finally:
            if not is_done or self._problems:
                self._warn_about_incomplete_tables()

    def _warn_about_incomplete_tables(self) -> None:
        removal = "; ".join(self._tables.removal)
        if removal:
            self._warn(
                f"the restore left incomplete objects in the cluster; remove them with: {removal}"
            )

    def _create(self) -> list[Moving]:
        """Create the empty tables, and return the mappings from old to new key prefixes.

        The mappings are sorted by new key. If no table can be restored, drop what was created and
        raise UsageError.
        """
        self._tables.create()
        found: list[Moving] = []
        try:
            for each, created in self._read_created():
                if reason := self._find_obstacle(each, created):
                    self._tables.leave_out(each, reason)
                elif each.has_rows:
                    self._created[each.new_name] = created
                    self._tables.notes[each.new_name] += [
                        f"{what} was not restored" for what in losses(each.table, created)
                    ]
                    parts = enumerate(moved_parts(each.table, created))
                    skipped = {index.id for index in self._unreliable(each)}
                    found += [
                        Moving(each, created, number, part)
                        for number, part in parts
                        if part.old.index_id not in skipped
                    ]
            self._check_any_remains()
        except UsageError:
            self._tables.drop()
            raise
        return sorted(found, key=lambda moving: moving.part.new.prefix)

    def _read_created(self) -> Iterator[tuple[ChosenTable, Table]]:
        """Yield each created table and sequence with its metadata in the target cluster."""
        schemas = SchemaReader(Reader(LAYOUT, self._pd, self._pd.tso()).pairs)
        wanted = {each.new_name[0].lower() for each in self._chosen}
        tables = schemas.all_tables(Needed(lambda database: database.name.lower() in wanted))
        existing = {(each.database.name.lower(), each.name.lower()): each for each in tables}
        schemas.read_counters(existing.values())
        for each in self._tables.remaining:
            if each.table.view is not None:
                continue
            database, name = self._tables.temporary_name(each)
            info = existing.get((database.lower(), name.lower()))
            if info is None:
                raise UsageError(
                    f"{self._request.sql} created {database}.{name}, but the cluster at "
                    f"{self._request.into.pd} has no such table. Make sure that --tidb and --pd "
                    "refer to the same cluster"
                )
            yield each, read_model(schemas.table_info_with_counters(info), each.display_name)

    def _find_obstacle(self, each: ChosenTable, created: Table) -> str:
        """Return how a newly created table differs from its definition in the backup.

        Return an empty string if it matches, so that the backup's data can be loaded into it.
        """
        compare = differences if each.has_rows else find_low_counters
        if problems := list(compare(each.table, created)):
            return (
                "TiDB creates it differently from the definition in the backup "
                f"({'; '.join(problems)}); restore it into a TiDB with the version and settings "
                "of the source cluster"
            )
        return ""

    def _complete_tables(self) -> None:
        """Finish the tables after their data has been ingested.

        Have TiDB build the indexes that were not loaded from the backup, check every table, and
        advance its ID counters. Failures are recorded per table.
        """
        wanted: dict[TableName, Table] = {}
        for each in self._tables.with_rows:
            created, name = self._created[each.new_name], quoted(*self._tables.temporary_name(each))
            try:
                unmoved = [*indexes_to_rebuild(each.table, created), *self._unreliable(each)]
                indexes = [index for index in each.table.indexes if index in unmoved]
                if not self._tables.rebuild_indexes(each, indexes):
                    self._inexact.append(f"table {each.display_name}: rows violate a unique index")
                problem = self._tables.problem_with(each, self._sizes[each.new_name].rows)
                if not problem and not each.table.temp_table_type:
                    wanted[each.new_name] = with_ids_in_use(self._sql, name, each.table)
                    raise_counters(self._sql, name, wanted[each.new_name], created)
                    if (damage := self._damage.get(each.new_name)) and damage.has_doubted_counters:
                        self._tables.raise_lost_counters(each)
            except StatementRejectedError as e:
                problem = f"cannot rebuild the restored table's indexes or set its ID counters: {e}"
            if problem:
                self._problems[each.new_name] = problem
        for each, found in self._read_created():
            if low := list(find_low_counters(wanted.get(each.new_name, found), found)):
                self._problems.setdefault(each.new_name, "; ".join(low))

    def _load(self, parts: Sequence[Moving], movers: RewritePool) -> None:
        self._sizes = {each.new_name: TableSize(0, 0) for each in self._tables.with_rows}
        workers = self._hosts or movers
        loader = TableLoader(self._request.into, self._plan, self._stores, workers, self._warn)
        loader.load(parts, self._count)

    def _count(self, job: Slice, made: SliceMade) -> None:
        name = self._names[job.old.id]
        before = self._sizes[name]
        self._sizes[name] = TableSize(before.rows + made.rows, before.size + made.size)

    def result(self, started_at: float) -> TablesResult:
        """Return each table's names, row count, size, notes and error, and the elapsed time."""
        tables = []
        for each in self._chosen:
            problem = self._problems.get(each.new_name, "")
            left_out = self._tables.left_out.get(each.new_name, "")
            kind = "view" if each.table.view else "sequence" if each.table.sequence else "table"
            size = self._sizes.get(each.new_name)
            tables.append(
                RestoredTable(
                    ".".join(each.old_name),
                    each.display_name,
                    kind,
                    size.rows if size else None,
                    size.size if size else None,
                    () if left_out else tuple(self._tables.notes[each.new_name]),
                    problem,
                    ".".join(self._tables.temporary_name(each)) if problem else "",
                    left_out,
                )
            )
        seconds = round(time.monotonic() - started_at, 3)
        checks = round(self._tables.check_seconds, 3)
        cluster_id, problems = self._pd.cluster_id, tuple(self._inexact)
        return TablesResult(
            self._plan, cluster_id, tuple(tables), (), seconds, checks, problems, self._route
        )


def _physical_ids(table: Table) -> tuple[int, ...]:
    return table.id, *(each.id for each in table.partitions)


def _check_has_tables(reader: ChainReader) -> None:
    _, meta = reader.newest
    if meta.is_raw_kv or meta.api_version == API_V2:
        raise UsageError(
            "cannot restore with --tidb: the backup contains RawKV or API V2 data, and --tidb "
            "supports only TiDB tables in API V1; remove --tidb"
        )
