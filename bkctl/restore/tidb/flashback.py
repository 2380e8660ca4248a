"""Finds the selected tables that the cluster has dropped or truncated, but can still bring back.

    FLASHBACK TABLE db.t [TO u]     takes the last DROP or TRUNCATE of that name, even a failed one
    RECOVER TABLE BY JOB n          takes any DROP or TRUNCATE, but the table's name must be free
    FLASHBACK DATABASE db [TO e]    takes the last DROP DATABASE of that name

Each reads the definition at the job's start, so it fails once the GC safe point has passed that
time, and returns no partition that was dropped earlier. A table's database must exist under its old
ID. Tables are matched by their IDs, never by their names.

No statement renames a live table, because the application's writes would fail meanwhile, and for
good if TiDB rejected the next statement.

The DDL history is a hash by job ID. It is read backwards, and only if a selected table is gone.
Source: TiDB's executor/ddl.go, util/gcutil and store/gcworker, which agree here from 6.5 to 8.5.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import count, islice

from msgspec import Struct

from bkctl.clients.pd import PdClient
from bkctl.clients.sql import SqlClient
from bkctl.codec.text.duration import parse_duration_ms
from bkctl.codec.tso import parse_timestamp, physical_ms
from bkctl.errors import BkctlError, CancelledError
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.model import Flashback, Flashbacks
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.ddl_jobs import DROP_SCHEMA, DROP_TABLE, RECOVER_TABLE, TRUNCATE_TABLE
from bkctl.tidb.schema.drop_jobs import HistoryJob, jobs_newest_first
from bkctl.tidb.schema.meta_reader import DatabaseInfo, SchemaReader, TableInfo

MOST_STATEMENTS = 20
"""The number of DROP and TRUNCATE statements that are examined. Others are only counted."""
MOST_JOBS, MOST_SECONDS = 20_000, 10.0
"""The limits of the search in the DDL history, which matter if GC is far behind."""

_LEAST_LIFE_MS = 600_000
_MAX_NAME = 64
_GC_QUERY = (
    "SELECT variable_name, variable_value FROM mysql.tidb WHERE variable_name LIKE 'tikv_gc_%'"
)
# TiDB rejects the statements without this row, which its first GC run writes.
_ADD_SAFE_POINT = (
    "INSERT IGNORE INTO mysql.tidb VALUES ('tikv_gc_safe_point', '20000101-00:00:00 +0000', '')"
)


class _Drop(Struct, frozen=True):
    """A job that removed selected `tables`. It `is_hidden` by a later job for the same name."""

    job: HistoryJob
    is_hidden: bool
    tables: list[ChosenTable]


class _Gc:
    """The state of TiDB's GC."""

    def __init__(self, sql: SqlClient, pd: PdClient) -> None:
        self._values = {str(name): str(value) for name, value in sql.rows(_GC_QUERY)}
        self.safe_point = max(self._time("tikv_gc_safe_point"), pd.gc_safe_point())
        self._last_run = self._time("tikv_gc_last_run_time")
        self.preparation = () if "tikv_gc_safe_point" in self._values else (_ADD_SAFE_POINT,)

    def _time(self, name: str) -> int:
        return parse_timestamp(self._values[name]) if name in self._values else 0

    def earliest_pass(self, ts: int) -> int | None:
        """Return the Unix time in ms before which GC will not pass `ts`, or None if GC is off."""
        if self._values.get("tikv_gc_enable", "true").lower() == "false":
            return None
        life, interval = (
            parse_duration_ms(self._values.get(name, "")) or 0
            for name in ("tikv_gc_life_time", "tikv_gc_run_interval")
        )
        next_run = physical_ms(self._last_run) + interval
        return max(physical_ms(ts) + max(life, _LEAST_LIFE_MS), next_run)


def find_flashbacks(
    pd: PdClient, sql: SqlClient, chosen: Sequence[ChosenTable], source_cluster: int | None
) -> Flashbacks:
    """Return the statements with which TiDB can bring back `chosen` tables of `source_cluster`.

    A failure is part of the result, because a restore does not depend on it.
    """
    if source_cluster != pd.cluster_id:
        return Flashbacks()
    try:
        return _Search(pd, chosen).run(lambda: _Gc(sql, pd))
    except CancelledError:
        raise
    except BkctlError as e:
        return Flashbacks(obstacle=str(e))


class _Schemas:
    """The databases and tables of the cluster at one time."""

    def __init__(self, pd: PdClient, ts: int) -> None:
        self.reader = SchemaReader(Reader(LAYOUT, pd, ts).pairs)
        self.databases = {each.id: each for each in self.reader.databases}
        self._names: dict[int, dict[int, str]] = {}

    def names_in(self, database_id: int) -> dict[int, str]:
        """Return the lower-case names of a database's tables by their IDs."""
        if database_id not in self._names:
            database = self.databases.get(database_id)
            tables = self.reader.tables(database) if database else ()
            self._names[database_id] = {each.id: each.name.lower() for each in tables}
        return self._names[database_id]


class _Search:
    """Finds the jobs that removed selected tables, and writes the statements that revert them."""

    def __init__(self, pd: PdClient, chosen: Sequence[ChosenTable]) -> None:
        self._pd, self._now = pd, pd.tso()
        self._snapshots: dict[int, _Schemas] = {}
        self._live = self._at(self._now)
        self._restored = {(e.new_name[0].lower(), e.new_name[1].lower()) for e in chosen}
        self._missing = {
            each.table.id: each
            for each in chosen
            if each.has_rows
            and not each.table.temp_table_type
            and each.table.id not in self._live.names_in(_database_id(each))
        }
        self._drops: list[_Drop] = []
        self._database_drops: dict[int, _Drop] = {}

    def _at(self, ts: int) -> _Schemas:
        if ts not in self._snapshots:
            self._snapshots[ts] = _Schemas(self._pd, ts)
        return self._snapshots[ts]

    def run(self, read_gc: Callable[[], _Gc]) -> Flashbacks:
        """Return the statements by database, starting with those that GC passes first."""
        if not self._missing:
            return Flashbacks()
        gc = read_gc()
        obstacle = self._read_history(gc.safe_point)
        usable = [each for each in reversed(self._drops) if self._has_database(each)]
        by_database: dict[int, list[_Drop]] = {}
        for each in usable[:MOST_STATEMENTS]:
            by_database.setdefault(each.job.schema_id, []).append(each)
        found = (self._revert(*each, gc) for each in by_database.items())
        others = sum(len(each.tables) for each in usable[MOST_STATEMENTS:])
        return Flashbacks(tuple(filter(None, found)), others, obstacle)

    def _read_history(self, safe_point: int) -> str:
        """Collect the drops of the missing tables. Return why the search has ended early, or ""."""
        deadline = time.monotonic() + MOST_SECONDS
        sources = set(map(_database_id, self._missing.values()))
        later: set[tuple[int, str]] = set()
        jobs = jobs_newest_first(self._live.reader.records, min(self._missing))
        for job in islice(jobs, MOST_JOBS):
            if job.start_ts < safe_point:  # TiDB's own search ends here too.
                return ""
            if job.type in (DROP_TABLE, TRUNCATE_TABLE):
                name = job.schema_id, job.table.lower()
                if job.has_succeeded and (table := self._missing.pop(job.table_id, None)):
                    self._drops.append(_Drop(job, name in later, [table]))
                later.add(name)
            elif job.type == RECOVER_TABLE and job.has_succeeded:
                self._missing.pop(job.table_id, None)
            elif job.type == DROP_SCHEMA:
                name = 0, job.schema_name.lower()
                if job.has_succeeded and job.schema_id not in self._live.databases:
                    self._add_database(_Drop(job, name in later, []), sources)
                later.add(name)
            if not self._missing:
                return ""
            if time.monotonic() > deadline:
                break
        return "the DDL history since the last GC is too long" if next(jobs, None) else ""

    def _add_database(self, drop: _Drop, sources: Collection[int]) -> None:
        """Record the newest drop of a database, with the missing tables that it still had."""
        job = drop.job
        is_newest = self._database_drops.setdefault(job.schema_id, drop) is drop
        if is_newest and job.schema_id in sources:
            ids = self._at(job.start_ts).names_in(job.schema_id)
            drop.tables.extend(self._missing.pop(each) for each in ids if each in self._missing)
            if drop.tables:
                self._drops.append(drop)

    def _has_database(self, drop: _Drop) -> bool:
        """Return whether a job's database exists, or can be brought back."""
        if dropped := self._database_drops.get(drop.job.schema_id):
            return not dropped.is_hidden
        return drop.job.schema_id in self._live.databases

    def _revert(self, database_id: int, drops: Sequence[_Drop], gc: _Gc) -> Flashback | None:
        """Return the statements that revert some `drops` in one database, if they return rows."""
        dropped = self._database_drops.get(database_id)
        schemas = self._at(dropped.job.start_ts) if dropped else self._live
        if (database := schemas.databases.get(database_id)) is None:
            return None
        names: list[TableName] = []
        lost: list[tuple[TableName, str]] = []
        steps: list[tuple[_Drop, str]] = []
        times = []
        in_use = {*schemas.names_in(database_id).values()}
        for drop in drops:
            for each, info in self._definitions(drop, database):
                wanted = {
                    part.id: part.name.text
                    for part in each.table.partitions
                    if part.id in each.source_ids
                }
                gone = [name for id, name in wanted.items() if id not in info.physical_ids]
                if gone and len(gone) == len(wanted):
                    continue
                if drop is not dropped and drop.is_hidden and info.name.lower() in in_use:
                    continue
                in_use.add(info.name.lower())
                names.append(each.old_name)
                lost += ((each.old_name, name) for name in gone)
                times.append(drop.job.start_ts)
                if drop is not dropped:
                    steps.append((drop, info.name))
        if not names:
            return None

        def statements(restored: Collection[TableName]) -> tuple[str, ...]:
            name, first = database.name, []
            if dropped:
                taken = {each.name.lower() for each in self._live.databases.values()}
                name = _free_name(name, taken | {each for each, _ in restored})
                first = [f"FLASHBACK DATABASE {quoted(database.name)}{_to(database.name, name)}"]
            used = {*schemas.names_in(database_id).values()}
            used |= {table for each, table in restored if each == name.lower()}
            rest = [_table_statement(*step, name, used) for step in steps]
            return (*gc.preparation, *first, *rest) if all(rest) else ()

        passes_at = gc.earliest_pass(min(times))
        return Flashback(
            tuple(names),
            min(times),
            None if passes_at is None else (passes_at - physical_ms(self._now)) / 1000,
            statements(()),
            statements(self._restored),
            tuple(lost),
        )

    def _definitions(
        self, drop: _Drop, database: DatabaseInfo
    ) -> Iterator[tuple[ChosenTable, TableInfo]]:
        """Yield each table of a drop with the definition that TiDB would bring back."""
        reader, tables = self._at(drop.job.start_ts).reader, {e.table.id: e for e in drop.tables}
        if drop.job.type == DROP_SCHEMA:
            yield from ((tables[e.id], e) for e in reader.tables(database) if e.id in tables)
        elif info := reader.table(database, drop.job.table_id):
            yield tables[info.id], info


def _table_statement(drop: _Drop, name: str, database: str, used: set[str]) -> str:
    """Return the statement that brings a table back under a name that is not yet `used`, or ""."""
    free = _free_name(name, used)
    used.add(free.lower())
    if not drop.is_hidden:
        return f"FLASHBACK TABLE {quoted(database, name)}{_to(name, free)}"
    return f"RECOVER TABLE BY JOB {drop.job.id}" if free == name else ""


def _free_name(name: str, used: Collection[str]) -> str:
    """Return `name`, or else a name like `name_flashback`, that is not in the lower-case `used`."""
    if name.lower() not in used:
        return name
    suffixes = (f"_flashback{number if number > 1 else ''}" for number in count(1))
    names = (name[: _MAX_NAME - len(each)] + each for each in suffixes)
    return next(each for each in names if each.lower() not in used)


def _to(name: str, new_name: str) -> str:
    return "" if new_name == name else f" TO {quoted(new_name)}"


def _database_id(each: ChosenTable) -> int:
    number = each.database_info.get("id")
    return number if isinstance(number, int) else 0
