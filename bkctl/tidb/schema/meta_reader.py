"""Reads database and table schemas from TiDB's meta keys (prefix `m`) and from backupmeta.

    hash DBs        DB:<id>          DBInfo, JSON
    hash DB:<id>    Table:<id>       TableInfo, JSON: tables, views and sequences
                    TID:<id>         the last row ID, and usually the last AUTO_INCREMENT value
                    IID:<id>         the last AUTO_INCREMENT value, if it has its own counter
                    TARID:<id>       the last auto_random value
                    SID:<id>         the last value of a sequence
                    SequenceCycle:<id>   how often a sequence has started over
    hash Policies   Policy:<id>      00, PolicyInfo, JSON

All fields of the JSON are preserved, apart from the changes that br also makes. Source: TiDB's meta
package, and BuildBackupSchemas in br/pkg/backup/client.go.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property

import lz4.block
from msgspec import Struct, structs

from bkctl.codec.text.json_text import loads
from bkctl.errors import CorruptionError, NoSuchTableError
from bkctl.keys import KeyRange, KeySet
from bkctl.tidb.schema.counters import KINDS, with_counters
from bkctl.tidb.schema.table_info_header import (
    PUBLIC,
    Named,
    peek_name,
    read_head,
    read_loader,
    read_name,
)
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import field_of, hash_range, table_prefix
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

Records = Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]
"""Yields the key-value pairs of one snapshot in a raw user key range [start, end), in order."""

SYSTEM_DATABASES = frozenset({"mysql", "sys", "workload_schema"})
"""The system databases, which br renames in a backup and restores specially."""

_RENAMED = "__TiDB_BR_Temporary_"
_DATABASES, _POLICIES = b"DBs", b"Policies"
_TABLE = b"Table:"
_MAX_VALUES = 1 << 27  # A definition is one of TiDB's entries, which have up to 120 MiB.
# For more databases than this, one scan of all of them is faster than a scan of each.
_MOST_SCANS = 32
_FIRST_DATABASE = re.compile(rb'"old_schema_id":\s*(\d+)')

Document = dict[str, object]
"""A DBInfo or TableInfo as parsed JSON, with every field that TiDB stored."""


class DatabaseInfo(Struct, frozen=True):
    """A TiDB database: its ID, its name, and its full definition (DBInfo) as parsed JSON."""

    id: int
    name: str
    document: Document

    @property
    def is_system(self) -> bool:
        """Whether this is one of TiDB's system databases."""
        return self.name.lower() in SYSTEM_DATABASES

    @property
    def meta_key(self) -> bytes:
        """The raw user key under which TiDB stores the database's definition."""
        return hash_range(_DATABASES, _database_hash_key(self.id))[0]


class Needed(Struct, frozen=True):
    """Predicates that select the tables a command may need, so that no other table is decoded.

    They are only an optimization: a schema reader can still yield unselected tables.

    - `database`: whether any table of a database may be needed.
    - `table`: whether a table may be needed, given its database, its ID and name, and its JSON.
    """

    database: Callable[[DatabaseInfo], bool] = lambda database: True
    table: Callable[[DatabaseInfo, Named, bytes], bool] | None = None

    @classmethod
    def for_filter(cls, wanted: TableFilter | None) -> Needed:
        """Return predicates that accept the `wanted` tables, or all tables without a filter."""
        if wanted is None:
            return cls()
        return cls(
            lambda database: wanted.may_take_from(database.name),
            lambda database, table, _: wanted.takes(database.name, table.name),
        )

    def rules_out(self, database: DatabaseInfo, stored: bytes) -> bool:
        """Return whether the beginning of a table's JSON shows that the table is not needed."""
        if self.table is None or (table := peek_name(stored)) is None:
            return False
        return not self.table(database, table, stored)


ALL_TABLES = Needed()


class TableInfo(Struct, frozen=True, dict=True):
    """A table, SQL view or sequence found in TiDB's metadata.

    Fields:
    - `packed`: its JSON definition, compressed, because a cluster can have 100,000s of tables.
    - `partitions`: the partitions' IDs and names; empty if the table is not partitioned.
    - `indexes`: the indexes' IDs and names, except those being added or dropped.
    - `problem`: why the definition cannot be read, or empty. If it is set, only the database
      and possibly the name are known.
    - `import_job`: the job that is loading the table, if `with_loaders` has found one.
    """

    database: DatabaseInfo
    id: int
    name: str
    packed: bytes
    partitions: tuple[Named, ...]
    indexes: tuple[Named, ...]
    problem: str = ""
    import_job: str = ""

    @property
    def stored(self) -> bytes:
        """The table's definition as JSON."""
        return bytes(lz4.block.decompress(self.packed))

    @cached_property
    def document(self) -> Document:
        """The table's full definition as parsed JSON. Raises CorruptionError if it is too large."""
        return _parse(self.stored, self.name.encode())

    @property
    def loader(self) -> str:
        """What is still loading the table, according to its job or its mode, or else ""."""
        return self.import_job or read_loader(self.stored)

    @property
    def unfinished(self) -> Notice | None:
        """A notice if br or IMPORT INTO was still loading the table."""
        if not (loader := self.loader):
            return None
        prefixes = map(table_prefix, self.physical_ids)
        keys = KeySet.of(KeyRange(each, each + b"\xff") for each in prefixes)
        return Notice(Kind.UNFINISHED_LOAD, {"table": self.full_name, "loader": loader}, keys)

    def matches(self, wanted: TableFilter) -> bool:
        """Return whether the table filter `wanted` selects this table.

        If the definition is so corrupt that the table's name cannot be read, return True.
        """
        is_unnamed = bool(self.problem) and read_name(self.stored) is None
        return is_unnamed or wanted.takes(self.database.name, self.name)

    def selected_ids(self, wanted: TableFilter) -> tuple[int, ...]:
        """Return the IDs of the `wanted` partitions, or else all `physical_ids`.

        Raise NoSuchTableError if the table lacks one of those partitions.
        """
        ids = {each.name.lower(): each.id for each in self.partitions}
        for name in wanted.partitions:
            if name not in ids:
                raise NoSuchTableError(
                    f"table {private(self.full_name)}: it has no partition {private(ascii(name))}"
                )
        return tuple(sorted(ids[name] for name in wanted.partitions)) or self.physical_ids

    def column_id(self, name: str) -> int:
        """Return the ID of the column with this lower-case name, or raise CorruptionError."""
        for column in objects_in(self.document, "cols"):
            if _name(column, "name", b"column").lower() == name:
                return _id(column, b"column")
        raise CorruptionError(
            f"table {private(self.full_name)}: cannot read the table, because its schema has no "
            f"column {name}"
        )

    @property
    def full_name(self) -> str:
        """The qualified name, `db.table`."""
        return f"{self.database.name}.{self.name}"

    @property
    def meta_key(self) -> bytes:
        """The raw user key under which TiDB stores the table's definition."""
        return hash_range(_database_hash_key(self.database.id), _TABLE + b"%d" % self.id)[0]

    @property
    def physical_ids(self) -> tuple[int, ...]:
        """The IDs that can occur in the table's keys: the table ID and its partition IDs."""
        return self.id, *(each.id for each in self.partitions)

    @property
    def physical_names(self) -> dict[int, str]:
        """A mapping from the table's ID and partition IDs to `db.table` or `db.table/partition`."""
        parts = {each.id: f"{self.full_name}/{each.name}" for each in self.partitions}
        return {self.id: self.full_name, **parts}


class SchemaReader:
    """Reads databases and tables from TiDB's meta keys; invalid data raises CorruptionError."""

    def __init__(self, records: Records) -> None:
        self.records = records
        self.databases = tuple(
            _database(_parse(value, field), field) for field, value in self._fields(_DATABASES)
        )
        self._counters: dict[int, dict[bytes, list[int]]] = {}

    def policies(self) -> Iterator[bytes]:
        """Yield the PolicyInfo JSON of each placement policy, as br stores it in backupmeta."""
        for meta_entry_name, value in self._fields(_POLICIES):
            if value[:1] != b"\0":
                raise CorruptionError(
                    f"schema {private(ascii(meta_entry_name))}: "
                    f"the placement policy has {describe_unknown_format(value)}"
                )
            yield value[1:]

    def tables(self, database: DatabaseInfo) -> Iterator[TableInfo]:
        """Yield the tables of a database in key order."""
        return self._tables_of([database], ALL_TABLES, keep_unreadable=False)

    def table(self, database: DatabaseInfo, table_id: int) -> TableInfo | None:
        """Return the table with this ID in a database, or None if it does not exist."""
        field = _TABLE + b"%d" % table_id
        for _, value in self._fields(_database_hash_key(database.id), field, field + b"\0"):
            return _table(database, value, field)
        return None

    def all_tables(
        self, needed: Needed = ALL_TABLES, *, keep_unreadable: bool = False
    ) -> Iterator[TableInfo]:
        """Yield the `needed` tables of all databases, including system databases, in key order.

        A table whose definition cannot be read raises CorruptionError. With `keep_unreadable`, it
        is yielded instead, with the reason in its `problem` field.
        """
        databases = list(filter(needed.database, self.databases))
        return self._tables_of(databases, needed, keep_unreadable=keep_unreadable)

    def matching(self, wanted: TableFilter) -> Iterator[TableInfo]:
        """Yield the tables that a filter selects, including those that cannot be read."""
        found = self.all_tables(Needed.for_filter(wanted), keep_unreadable=True)
        return (table for table in found if table.matches(wanted))

    def read_counters(self, tables: Iterable[TableInfo]) -> None:
        """Load the ID counters, such as AUTO_INCREMENT, of some tables from TiDB's meta keys.

        All databases are read, because a renamed table can have counters in several. TiDB can even
        keep counting in a table's first database after that was dropped.
        """
        database_ids = {each.id for each in self.databases}
        table_ids: set[int] = set()
        for table in tables:
            table_ids.add(table.id)
            database_ids.update(map(int, _FIRST_DATABASE.findall(table.stored)))
        hashes = [_database_hash_key(each) for each in database_ids - {0}] if table_ids else []
        self._counters = {}
        for number, raw_key, value in self._scan([hash_range(key, b"", _TABLE) for key in hashes]):
            kind, _, table_id = (field := field_of(raw_key, hashes[number])).partition(b":")
            if kind in KINDS and table_id.isdigit() and int(table_id) in table_ids:
                table_counters = self._counters.setdefault(int(table_id), {})
                table_counters.setdefault(kind, []).append(_number(value, field))

    @property
    def has_counters(self) -> bool:
        """Whether `read_counters` has found any ID counter, such as an AUTO_INCREMENT value."""
        return bool(self._counters)

    def table_info_with_counters(self, table: TableInfo) -> Document:
        """Return a table's definition in the form that br writes to backupmeta.

        It includes the ID counters that `read_counters` has loaded, and omits indexes that are
        being added or dropped.
        """
        document = with_counters(table.document, self._counters.get(table.id, {}))
        if "cache_table_status" in document:
            document["cache_table_status"] = 0
        if indexes := objects_in(document, "index_info"):
            document["index_info"] = [each for each in indexes if each.get("state") == PUBLIC]
        return document

    def _tables_of(
        self, databases: Sequence[DatabaseInfo], needed: Needed, *, keep_unreadable: bool
    ) -> Iterator[TableInfo]:
        hashes = [_database_hash_key(each.id) for each in databases]
        ranges = [hash_range(key, _TABLE, b"Table;") for key in hashes]
        is_all = len(databases) == len(self.databases) > 1
        for number, raw_key, value in self._scan(ranges, at_once=is_all):
            if needed.rules_out(databases[number], value):
                continue
            try:
                table = _table(databases[number], value, b"")
            except CorruptionError:
                # Only an error needs the field's name, which is slow to decode.
                read = _table_or_problem if keep_unreadable else _table
                table = read(databases[number], value, field_of(raw_key, hashes[number]))
            yield table

    def _scan(
        self, ranges: Sequence[tuple[bytes, bytes]], *, at_once: bool = False
    ) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (index in `ranges`, key, value) for the meta keys in disjoint ranges, in order.

        With `at_once`, or if there are many ranges, a single scan covers them all.
        """
        order = sorted(range(len(ranges)), key=ranges.__getitem__)
        if not at_once and len(ranges) <= _MOST_SCANS:
            for number in order:
                yield from ((number, *pair) for pair in self.records(*ranges[number]))
            return
        starts = [ranges[number][0] for number in order]
        for raw_key, value in self.records(starts[0], ranges[order[-1]][1]):
            number = order[bisect_right(starts, raw_key) - 1]
            if raw_key < ranges[number][1]:
                yield number, raw_key, value

    def _fields(
        self, key: bytes, first: bytes = b"", end: bytes = b""
    ) -> Iterator[tuple[bytes, bytes]]:
        for raw_key, value in self.records(*hash_range(key, first, end)):
            yield field_of(raw_key, key), value


def describe_unknown_format(value: bytes) -> str:
    """Return a message that a placement policy or resource group has an unknown format version.

    The version is the first byte of the stored `value`.
    """
    if not value:
        return "an empty definition; it is corrupt"
    return (
        f"the unknown format version {value[0]} (bkctl supports 0); it is corrupt or was written "
        "by a newer TiDB"
    )


def _database_hash_key(database_id: int) -> bytes:
    return b"DB:%d" % database_id


def to_json(document: Document) -> bytes:
    """Serialize a DBInfo or TableInfo as compact JSON for backupmeta."""
    return json.dumps(document, separators=(",", ":")).encode()


def read_database(data: bytes) -> DatabaseInfo:
    """Parse a database definition (DBInfo) from backupmeta.

    System databases, which br stores under temporary names, get their original names back.
    """
    database = _database(_parse(data, b"DBInfo"), b"DBInfo")
    return structs.replace(database, name=database.name.removeprefix(_RENAMED))


def read_table(database: DatabaseInfo, data: bytes) -> TableInfo:
    """Parse `data`, the JSON definition of a table of `database` as backupmeta stores it."""
    return _table(database, data, b"TableInfo")


def _parse(data: bytes, meta_entry_name: bytes) -> Document:
    try:
        document = loads(data, _MAX_VALUES)
    except ValueError as e:
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: TiDB's metadata is corrupt: "
            f"the definition is not valid JSON ({e})"
        ) from None
    if not isinstance(document, dict):
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: TiDB's metadata is corrupt: "
            "the definition is not a JSON object"
        )
    return document


def _database(document: Document, field: bytes) -> DatabaseInfo:
    return DatabaseInfo(_id(document, field), _name(document, "db_name", field), document)


def _table(database: DatabaseInfo, data: bytes, field: bytes) -> TableInfo:
    head = read_head(data, field)
    packed = lz4.block.compress(data)
    return TableInfo(database, head.id, head.name.text, packed, head.partitions, head.indexes)


def _table_or_problem(database: DatabaseInfo, data: bytes, field: bytes) -> TableInfo:
    try:
        return _table(database, data, field)
    except CorruptionError as e:
        name = read_name(data) or field.decode(errors="replace")
        return TableInfo(database, 0, name, lz4.block.compress(data), (), (), str(e))


def _id(document: Document, meta_entry_name: bytes) -> int:
    number = document.get("id")
    if not isinstance(number, int) or not 0 < number < 1 << 63:
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: TiDB's metadata is corrupt: "
            "the definition has no valid ID"
        )
    return number


def _name(document: Document, member: str, meta_entry_name: bytes) -> str:
    name = document.get(member)
    text = name.get("O") if isinstance(name, dict) else None
    if not isinstance(text, str):
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: TiDB's metadata is corrupt: the definition "
            "has no name"
        )
    return text


def objects_in(document: Document, member: str) -> list[Document]:
    """Return the objects in the JSON array `document[member]`, or [] if it is null or missing."""
    entries = document.get(member)
    return [each for each in entries if isinstance(each, dict)] if isinstance(entries, list) else []


def _number(value: bytes, meta_entry_name: bytes) -> int:
    try:
        return int(value)
    except ValueError:
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: TiDB's metadata is corrupt: "
            f"the ID counter {private(ascii(value[:40]))} is not a number"
        ) from None
