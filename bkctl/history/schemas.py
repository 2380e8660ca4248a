"""Tracks the definition that each table and partition had at every moment of a history."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Set
from functools import cached_property
from itertools import groupby

import msgspec
from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError
from bkctl.history.model import History
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.replay.table_events import decode_json
from bkctl.process.phases import phase
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import (
    ALL_TABLES,
    DatabaseInfo,
    Needed,
    TableInfo,
    read_database,
    read_table,
)
from bkctl.tidb.schema.restore_marks import LOADED_TABLES, LoadedTables
from bkctl.tidb.schema.table_info import PUBLIC, Table
from bkctl.tidb.schema.table_info_header import Named, read_loader
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, split_hash_key
from bkctl.tidb.values.encode_default import with_read_time
from bkctl.tidb.values.supported_features import UnsupportedTableError, read_known_model
from bkctl.user_data import private


class Definition(Struct, frozen=True, dict=True, eq=False):
    """A table as it was defined from the timestamp `since` on."""

    since: int
    info: TableInfo

    @cached_property
    def model(self) -> Table:
        """The parsed definition. Raises UnsupportedTableError if it has an unknown feature."""
        try:
            return with_read_time(read_known_model(self.info.document), self.since)
        except UnsupportedTableError as e:
            raise UnsupportedTableError(
                f"table {private(self.info.full_name)}: {e}, or exclude the table with --filter"
            ) from None


class PhysicalTable(Struct):
    """A table ID or partition ID, with the successive definitions of its table, oldest first.

    `until` is the time at which the ID went out of use, or None if it is in use at the end.
    If `restore --tidb` or br has filled the table in the history's time range, the commits up to
    `loaded_until` are the restore's, and the rows lack their history before `backup_ts`.
    `import_at_start` and `import_at_end` are the jobs that `note_imports` has found loading it.
    """

    id: int
    definitions: list[Definition]
    until: int | None = None
    loaded_until: int = 0
    backup_ts: int = 0
    import_at_start: str = ""
    import_at_end: str = ""

    @property
    def loader(self) -> str:
        """What is still loading the table at the end, or else ""."""
        return self.import_at_end or self.definitions[-1].info.loader

    def describe_restore(self) -> str:
        """Return a message if the table was loaded or restored in the time range, or else ""."""
        if self.loader or self.loaded_until == MAX_TS:
            return f"{self.loader or 'bkctl restore'} had not finished loading it"
        if self.import_at_start:
            return f"{self.import_at_start} was still loading it at the start of the time range"
        if not self.loaded_until:
            return ""
        return (
            "it was restored from a backup, and its history starts at "
            f"{self.loaded_until} ({format_ts(self.loaded_until)})"
        )

    def at(self, ts: int) -> Definition:
        """Return the table definition in effect at `ts`, or the earliest if `ts` precedes all."""
        if len(self.definitions) == 1:
            return self.definitions[0]
        found = bisect_right(self.definitions, ts, key=lambda each: each.since)
        return self.definitions[max(found - 1, 0)]

    def describe_exchange(self, since: Definition) -> str:
        """Return a message if EXCHANGE PARTITION moved the rows after `since`, or else ""."""
        ids = {each.info.id for each in self.definitions[self.definitions.index(since) :]}
        return "the table's rows were exchanged with another table" if len(ids) > 1 else ""

    def describe_conversion(self, since: Definition) -> str:
        """Return why the newest table definition cannot decode rows written under `since`.

        Return "" if it can decode them.
        """
        if exchange := self.describe_exchange(since):
            return exchange
        *older, newest = self.definitions[self.definitions.index(since) :]
        for each in older:
            old, new = ({c.id: c.name.text for c in one.model.columns} for one in (each, newest))
            # A change of type that rewrites the values replaces the column's ID.
            if (gone := old.keys() - new.keys()) and new.keys() - old.keys():
                name = private(old[min(gone)])
                return f"its column {name} was replaced or converted to another type"
        return ""

    def matches(self, wanted: TableFilter | None) -> bool:
        """Return whether the filter `wanted` matches any name that the table has had.

        Without a filter, all user tables match.
        """
        if wanted is None:
            # All tables with an unreadable definition share the ID 0.
            return not all(each.info.database.is_system for each in self.definitions)
        return any(each.info.matches(wanted) for each in self.definitions)


class _Event(Struct, frozen=True):
    """A DDL change at `ts`: a table's new definition, or None in `table` if it was removed.

    `ids` has the database ID and the table ID.
    """

    ts: int
    ids: tuple[int, int]
    table: TableInfo | None


class _State(Struct):
    state: int = PUBLIC


def physical_tables(
    history: History,
    wanted: TableFilter | None = None,
    *,
    with_foreign_keys: bool = False,
    also: Set[str] = frozenset(),
) -> list[PhysicalTable]:
    """Return the tables and partitions that existed at some time in a history, in key order.

    A table may be omitted if the filter `wanted` matches none of the names that it has had. It is
    always included if its lowercase name is in `also`, or if `with_foreign_keys` is set and the
    table has a foreign key.
    """
    changes = _read_meta_changes(history)
    needed = ALL_TABLES if wanted is None else _needed(wanted, changes, with_foreign_keys, also)
    databases, tables = history.schemas(needed)
    listed_tables = list(tables)
    events = changes.events({each.id: each for each in databases})
    found: dict[int, PhysicalTable] = {}
    current: dict[tuple[int, int], TableInfo] = {}

    def define(ts: int, table: TableInfo) -> None:
        current[table.database.id, table.id] = table
        definition = Definition(ts, table)  # It lists all partitions, so they must share it.
        for id in _row_ids(table):
            physical = found.setdefault(id, PhysicalTable(id, []))
            physical.definitions.append(definition)
            physical.until = None

    for table in listed_tables:
        define(history.start_ts, table)
    for ts, group in groupby(events, lambda event: event.ts):
        # One transaction can move an ID between tables or databases, so removals come first.
        changed = list(group)
        for event in changed:
            for id in _row_ids(current.pop(event.ids)) if event.ids in current else ():
                found[id].until = ts
        for event in changed:
            if event.table is not None:
                define(ts, event.table)
    for physical in found.values():
        physical.until = physical.until or changes.dropped.get(
            physical.definitions[-1].info.database.id
        )
    _note_restores(history, found.values())
    return [found[id] for id in sorted(found)]


def _note_restores(history: History, tables: Iterable[PhysicalTable]) -> None:
    """Set `loaded_until` and `backup_ts` of the tables that were restored in the time range."""
    loads: dict[int, tuple[int, int]] = {}
    for each in history.changed(*LOADED_TABLES):
        for version in each.versions:
            if version.value and not version.is_lock:
                record = decode_json(version.value, LoadedTables, "the record of a restore")
                until = version.commit_ts if record.is_finished else MAX_TS
                loads.update(dict.fromkeys(record.ids, (until, record.backup_ts)))
    for table in tables:
        ends = (*(each.since for each in table.definitions[1:]), MAX_TS)
        is_loading = True  # A later load, by IMPORT INTO, leaves the earlier history intact.
        for definition, end in zip(table.definitions, ends, strict=True):
            is_loading = is_loading and bool(read_loader(definition.info.stored))
            until, backup_ts = loads.get(definition.info.id, (0, 0))
            # Earlier releases left only the temporary name.
            if is_loading or TEMPORARY_SUFFIX.search(definition.info.name):
                until = end
            table.loaded_until = max(table.loaded_until, until)
            table.backup_ts = max(table.backup_ts, backup_ts)


def _needed(
    wanted: TableFilter, changes: _MetaChanges, with_foreign_keys: bool, also: Set[str]
) -> Needed:
    # A table that is renamed, or exchanges a partition, can get a wanted name later.
    altered = {(database_id, table_id) for _, database_id, table_id, _ in changes.tables}
    database_ids = {database_id for database_id, _ in altered}

    def is_database_needed(database: DatabaseInfo) -> bool:
        return (
            with_foreign_keys or database.id in database_ids or wanted.may_take_from(database.name)
        )

    def is_table_needed(database: DatabaseInfo, table: Named, stored: bytes) -> bool:
        return (
            wanted.takes(database.name, table.name)
            or (database.id, table.id) in altered
            or f"{database.name}.{table.name}".lower() in also
            or (with_foreign_keys and b'"ref_table"' in stored)
        )

    return Needed(is_database_needed, is_table_needed)


def _row_ids(table: TableInfo) -> list[int]:
    return [each.id for each in table.partitions] or [table.id]


class _MetaChanges(Struct):
    """The changes to TiDB's database and table definitions during a history's time range.

    - `tables`: the timestamp, database ID, table ID and value of each version of a definition.
    - `databases`: the last definition of each database that was created or altered.
    - `dropped`: when databases were dropped.
    """

    tables: list[tuple[int, int, int, bytes | None]] = []
    databases: dict[int, DatabaseInfo] = {}
    dropped: dict[int, int] = {}

    def events(self, first_databases: dict[int, DatabaseInfo]) -> list[_Event]:
        """Return the changes of table definitions in time order."""
        databases = first_databases | self.databases
        return [
            _Event(ts, (database_id, table_id), _public_table(databases[database_id], value))
            for ts, database_id, table_id, value in sorted(self.tables, key=lambda each: each[0])
            if database_id in databases
        ]


@phase("reading the changes of the table definitions")
def _read_meta_changes(history: History) -> _MetaChanges:
    changes = _MetaChanges()
    for each in history.changed(SCHEMAS, SCHEMAS_END):
        name, field = split_hash_key(each.key)
        # The other fields are counters, which can have any number of versions.
        if name != b"DBs" and not field.startswith(b"Table:"):
            continue
        versions = [version for version in each.versions if not version.is_lock]
        if name == b"DBs" and versions:
            id = int(field.removeprefix(b"DB:"))
            changes.databases.update(
                (id, read_database(one.value)) for one in versions if one.value
            )
            if versions[-1].value is None:
                changes.dropped[id] = versions[-1].commit_ts
        elif field.startswith(b"Table:"):
            ids = int(name.removeprefix(b"DB:")), int(field.removeprefix(b"Table:"))
            changes.tables += ((version.commit_ts, *ids, version.value) for version in versions)
    return changes


def _public_table(database: DatabaseInfo, value: bytes | None) -> TableInfo | None:
    if value is None:
        return None
    table = read_table(database, value)
    try:
        return table if msgspec.json.decode(value, type=_State).state == PUBLIC else None
    except msgspec.MsgspecError as e:
        raise CorruptionError(
            f"table {private(table.full_name)}: its metadata is corrupt: {e}"
        ) from None
