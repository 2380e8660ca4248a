"""Brings tables of a backup into a cluster in use, beside those that it has.

1. choose    tables by their names at the backup's end, and what they are to be called
2. check     that the cluster lays out keys and texts alike, and has none of those names
3. create    TiDB creates the tables, under temporary names; their new ids are read from the store
4. load      rows and indexes get the new ids, and come as records of now
5. finish    TiDB compares rows with indexes and counts them; then the tables get their names

Processes read and write slices of about a region; what they have written is loaded meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import count, pairwise
from pathlib import Path

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.maintain.verify.file import WRITE, Finding
from bkctl.process import interrupts
from bkctl.process.folders import PrivateFolder
from bkctl.repository.archive.coverage import KeyRange, KeySet
from bkctl.repository.reading import ChainReader, open_chain
from bkctl.restore.chosen_tables import ALL_BUT_SYSTEM, ChosenTable, choose_tables
from bkctl.restore.cluster import ClusterRequest, loader_for
from bkctl.restore.movers import Movers
from bkctl.restore.new_tables import NewTables
from bkctl.restore.plan import RestorePlan, make_restore_plan
from bkctl.restore.quiet import undisturbed
from bkctl.restore.slices import Slice, SliceMade
from bkctl.restore.target_cluster import Layout, Reader, borders_of, check_layout
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage
from bkctl.store.ident import API_V1, API_V2
from bkctl.tidb.collations import new_collations
from bkctl.tidb.keys import TablePart, part_of, table_prefix
from bkctl.tidb.likeness import differences, losses
from bkctl.tidb.model import Table, read_model
from bkctl.tidb.moved_table import MovedPart, moved_parts
from bkctl.tidb.renames import Renames, TableName
from bkctl.tidb.schemas import SchemaReader, TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.tikv.pd import PdClient
from bkctl.tikv.splitting import scatter_regions, split_regions
from bkctl.tikv.sql import SqlClient, SqlServer
from bkctl.tikv.tikv import StoreClient

_TEMPORARY = "bkctl-restore-"
_LAYOUT = Layout(API_V1, False, WRITE)

Warn = Callable[[str], None]


class TablesRequest(Struct, frozen=True):
    """What to restore into which cluster, by which of its TiDB servers, and under which names."""

    into: ClusterRequest
    sql: SqlServer
    renames: Renames


class RestoredTable(Struct, frozen=True):
    """A table, by its names in the backup and in the cluster.

    `rows` and `size` (of keys and values, in bytes) are None where they are not known, or it has
    none. `problem` is what TiDB found wrong; then it has the name `temporary`.
    """

    old_name: str
    new_name: str
    kind: str
    rows: int | None = None
    size: int | None = None
    notes: tuple[str, ...] = ()
    problem: str = ""
    temporary: str = ""


class TablesResult(Struct, frozen=True):
    """How it went; with `findings` the backup is damaged, and nothing was created."""

    plan: RestorePlan
    cluster_id: int = 0
    tables: tuple[RestoredTable, ...] = ()
    findings: tuple[Finding, ...] = ()
    seconds: float = 0.0

    @property
    def is_different(self) -> bool:
        """Whether a table did not come as the backup has it."""
        return any(each.problem for each in self.tables)


def plan_tables(request: TablesRequest) -> TablesResult:
    """Find out what `restore_tables` would do; the cluster is asked, and nothing is changed."""
    begun = time.monotonic()
    with ExitStack() as stack:
        storage = stack.enter_context(open_storage(request.into.what.storage))
        plan = make_restore_plan(request.into.what, storage)
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        run = _Run(request, plan, storage, stack, lambda message: None)
        run.check()
        run.estimate()
        return run.result(begun)


def restore_tables(request: TablesRequest, warn: Warn) -> TablesResult:
    """Restore tables, which are there under their names when this returns, if nothing is wrong.

    Raises UsageError before there is anything new in the cluster, ClusterError where it does not
    take what it is given; `warn` is then told what stands there, and how it is removed.
    """
    begun = time.monotonic()
    # Processes are forked before there is a connection, or a thread.
    with ExitStack() as stack:
        movers = stack.enter_context(Movers(request.into.what.jobs))
        storage = stack.enter_context(open_storage(request.into.what.storage))
        plan = make_restore_plan(request.into.what, storage)
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        run = _Run(request, plan, storage, stack, warn)
        run.check()
        run.restore(movers)
        return run.result(begun)


class _Moving(Struct, frozen=True):
    """A part of a chosen table that moves into the one that was made for it, by its number."""

    chosen: ChosenTable
    made: Table
    number: int
    part: MovedPart


class _Run:
    """One restore: the tables that are chosen, and the cluster that they are for."""

    def __init__(
        self,
        request: TablesRequest,
        plan: RestorePlan,
        storage: Storage,
        stack: ExitStack,
        warn: Warn,
    ) -> None:
        into = request.into
        self._request, self._plan, self._warn = request, plan, warn
        self._reader = open_chain(storage, plan.chain[-1].name, cipher=into.what.cipher)
        _check_has_tables(self._reader)
        self._schemas = SchemaReader(self._reader.pairs)
        wanted = into.what.tables or TableFilter.parse(ALL_BUT_SYSTEM)
        newest, self._meta = self._reader.newest
        self._chosen = choose_tables(self._schemas, newest, wanted, request.renames)
        self._pd = stack.enter_context(PdClient(into.pd, into.tls))
        self._stores = StoreClient(self._pd)
        self._sql = stack.enter_context(SqlClient(request.sql))
        self._tables = NewTables(self._sql, self._chosen, self._pd.tso() >> 18)
        self._sizes: dict[str, TableSize] = {}
        self._names = {each.table.id: each.shown for each in self._chosen}
        self._notes = {each.shown: list(each.notes) for each in self._chosen}
        self._problems: dict[str, str] = {}

    def check(self) -> None:
        """Raise UsageError unless the tables may come."""
        check_layout(self._pd, _LAYOUT)
        self._check_covered()
        self._check_collations()
        self._tables.check_rights()
        self._tables.check_absent()

    def _check_covered(self) -> None:
        """A backup may lack tables that another store leads; br's have all that they name."""
        for each in self._chosen if self._schemas.databases else ():
            for table_id in _physical_ids(each.table) if each.has_rows else ():
                keys = table_prefix(table_id), table_prefix(table_id + 1)
                if self._reader.not_covered(*keys):
                    raise UsageError(
                        f"{'.'.join(each.old_name)} is not in the backup as a whole (bkctl show "
                        "says why); choose other tables with --filter"
                    )

    def _check_collations(self) -> None:
        """Texts in keys are written in another way where new collations are on."""
        told = self._meta.tables.new_collations if self._meta.tables else ""
        ours = told.lower() == "true" if told else new_collations(self._schemas)
        found = self._sql.rows(
            "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'new_collation_enabled'"
        )
        theirs = bool(found) and str(found[0][0]).lower() == "true"
        if ours is not None and ours != theirs:
            raise UsageError(
                f"new_collations_enabled_on_first_bootstrap is {str(ours).lower()} in the backup, "
                f"and {str(theirs).lower()} in the cluster, so keys are not written alike; dump "
                "the tables as SQL instead"
            )

    def estimate(self) -> None:
        """Look up how large the tables are, as far as the backup says it."""
        known = KnownSizes(self._plan)
        for each in self._tables.with_rows:
            if (size := known.of(_physical_ids(each.table))) is not None:
                self._sizes[each.shown] = size

    def restore(self, movers: Movers) -> None:
        """Create the tables, fill them, and give them their names if nothing is wrong."""
        self._tables.create()
        is_done = False
        try:
            self._load(self._parts(), movers)
            for each in self._tables.with_rows:
                problem = self._tables.problem_with(each, self._sizes[each.shown].rows)
                if problem:
                    self._problems[each.shown] = problem
            interrupts.settle()
            if not self._problems:
                for each, note in self._tables.finish():
                    self._notes[each.shown].append(note)
            is_done = True
        finally:
            if not is_done or self._problems:
                self._tell_tables_left()

    def _tell_tables_left(self) -> None:
        removal = "; ".join(self._tables.removal)
        if removal:
            self._warn(f"what was created is not whole, and stays; remove it with: {removal}")

    def _parts(self) -> list[_Moving]:
        """Where the keys of all tables go, in the order of their new ones.

        What was created is removed where rows cannot come into it; then a UsageError says why.
        """
        try:
            schemas = self._cluster_schemas()
            there = self._tables_there(schemas)
            found = [
                part
                for each in self._tables.with_rows
                for part in self._parts_of(each, schemas, there)
            ]
        except UsageError:
            self._tables.drop()
            raise
        return sorted(found, key=lambda moving: moving.part.new.prefix)

    def _cluster_schemas(self) -> SchemaReader:
        schemas = SchemaReader(Reader(_LAYOUT, self._pd, self._pd.tso()).pairs)
        schemas.read_counters()
        return schemas

    def _tables_there(self, schemas: SchemaReader) -> dict[TableName, TableInfo]:
        """The tables of the databases that are restored to, as the cluster's store has them."""
        wanted = {each.new_name[0].lower() for each in self._chosen}
        return {
            (database.name.lower(), table.name.lower()): table
            for database in schemas.databases
            if database.name.lower() in wanted
            for table in schemas.tables(database)
        }

    def _parts_of(
        self,
        each: ChosenTable,
        schemas: SchemaReader,
        there: dict[TableName, TableInfo],
    ) -> list[_Moving]:
        database, name = self._tables.temporary_name(each)
        info = there.get((database.lower(), name.lower()))
        if info is None:
            raise UsageError(
                f"{self._request.sql} has created {database}.{name}, and the cluster of "
                f"{self._request.into.pd} has no such table: they are of two clusters"
            )
        table = read_model(schemas.as_br_has_it(info), each.shown)
        if problems := list(differences(each.table, table)):
            raise UsageError(
                f"{each.shown} is created otherwise than it was ({'; '.join(problems)}), so its "
                "rows cannot come; restore it into a TiDB of the version that it is from"
            )
        self._notes[each.shown] += [
            f"{what} did not come with it"
            for what in losses(each.table, table, each.document, info.document)
        ]
        self._check_counters(each, table)
        try:
            parts = moved_parts(each.table, table)
        except UsageError as e:
            raise UsageError(f"{each.shown}: {e}") from None
        return [_Moving(each, table, number, part) for number, part in enumerate(parts)]

    def _check_counters(self, each: ChosenTable, made: Table) -> None:
        """What is inserted later must not get ids that rows of the backup have."""
        wanted = each.table
        if wanted.auto_inc_id_extra > max(made.auto_inc_id_extra, 1):
            self._tables.raise_row_ids(each, wanted.auto_inc_id_extra)
        if (wanted.auto_inc_id, wanted.auto_rand_id) > (made.auto_inc_id, made.auto_rand_id):
            raise UsageError(
                f"{each.shown}: the ids of new rows would begin at {made.auto_inc_id:,}, where "
                f"the backup has rows up to {wanted.auto_inc_id - 1:,}"
            )

    def _load(self, parts: Sequence[_Moving], movers: Movers) -> None:
        into = self._request.into
        self._sizes = {each.shown: TableSize(0, 0) for each in self._tables.with_rows}
        if not parts:
            return
        window = KeyRange(parts[0].part.new.prefix, parts[-1].part.new.end)
        borders = borders_of(self._plan, into.region_size)
        with (
            PrivateFolder(_TEMPORARY, into.work_dir) as folder,
            undisturbed(self._stores, into.pd, into.tls, (window,), self._warn),
        ):
            made = split_regions(self._stores, _new_borders(borders, parts))
            scatter_regions(self._stores, made, self._warn)
            slices = self._slices(parts, borders, folder)
            loader = loader_for(into, self._stores, _LAYOUT, folder)
            with self._pd.threads(into.what.jobs, "load") as threads:
                movers.move(slices, threads, loader.load_all, self._count)

    def _slices(
        self, parts: Sequence[_Moving], borders: Sequence[bytes], folder: Path
    ) -> Iterator[Slice]:
        """All keys, in slices of about a region; each is committed at the moment it is begun.

        So a backup of the cluster that is taken meanwhile finds little that is older than its end
        and not there yet.
        """
        what, numbers = self._request.into.what, count()
        for moving in parts:
            old = moving.part.old
            inside = sorted(each for each in set(borders) if old.prefix < each < old.end)
            for start, end in pairwise((old.prefix, *inside, old.end)):
                yield Slice(
                    what.storage,
                    self._reader.backups[-1],
                    what.cipher,
                    moving.chosen.table,
                    moving.made,
                    moving.number,
                    start,
                    end,
                    self._pd.tso(),
                    folder / f"{next(numbers):06d}",
                )

    def _count(self, job: Slice, made: SliceMade) -> None:
        name = self._names[job.old.id]
        before = self._sizes[name]
        self._sizes[name] = TableSize(before.rows + made.rows, before.size + made.size)

    def result(self, begun: float) -> TablesResult:
        """What there is to tell."""
        tables = []
        for each in self._chosen:
            temporary = self._tables.temporary_name(each) if each.shown in self._problems else ()
            kind = "view" if each.table.view else "sequence" if each.table.sequence else "table"
            size = self._sizes.get(each.shown)
            tables.append(
                RestoredTable(
                    ".".join(each.old_name),
                    each.shown,
                    kind,
                    size.rows if size else None,
                    size.size if size else None,
                    tuple(self._notes[each.shown]),
                    self._problems.get(each.shown, ""),
                    ".".join(temporary),
                )
            )
        seconds = round(time.monotonic() - begun, 3)
        return TablesResult(self._plan, self._pd.cluster_id, tuple(tables), (), seconds)


def _new_borders(borders: Sequence[bytes], parts: Sequence[_Moving]) -> list[bytes]:
    """Borders of the backup's files as the new tables have them; each table begins a region."""
    found = {table_prefix(moving.part.new.table_id) for moving in parts}
    for moving in parts:
        part = moving.part
        found |= {part.moved(each) for each in borders if each.startswith(part.old.prefix)}
    return sorted(found)


def _physical_ids(table: Table) -> tuple[int, ...]:
    return table.id, *(each.id for each in table.partitions)


def _check_has_tables(reader: ChainReader) -> None:
    _, meta = reader.newest
    if meta.is_raw_kv or meta.api_version == API_V2:
        raise UsageError("the backup has no tables that --tidb knows: it is raw, or of API V2")


class TableSize(Struct, frozen=True):
    """Rows, and the bytes of all keys and values, those of indexes too."""

    rows: int
    size: int


class KnownSizes:
    """Sums up the files of a plan, table by table, where each is of one part of one table."""

    def __init__(self, plan: RestorePlan) -> None:
        self._parts: dict[int, list[tuple[TablePart, int, int]]] = {}
        others: list[KeyRange] = []
        for planned in plan.files:
            file = planned.file
            part = part_of(file.start_key)
            if part is None or not file.end_key.startswith(part.prefix):
                others.append(file.keys)
            else:
                found = (part, file.total_kvs, file.total_bytes)
                self._parts.setdefault(part.table_id, []).append(found)
        # What a later backup has of a table may be in place of an older one's.
        self._is_known = len(plan.chain) == 1
        self._others = KeySet.of(others)

    def of(self, physical_ids: Iterable[int]) -> TableSize | None:
        """The size of a table, by the ids of its keys; None where it is not known."""
        rows = size = 0
        for table_id in physical_ids:
            keys = KeyRange(table_prefix(table_id), table_prefix(table_id + 1))
            if not self._is_known or self._others.within(keys):
                return None
            for part, kvs, nbytes in self._parts.get(table_id, ()):
                rows += kvs if part.index_id is None else 0
                size += nbytes
        return TableSize(rows, size)
