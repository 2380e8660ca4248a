"""Decide from TiDB's schemas what is compared in each table, and pass that to the workers.

Keys that belong to no listed table or index are ignored: those of dropped tables that GC has not
removed yet, of indexes that are being added or dropped, and of their temporary indexes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import lz4.block
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.storage.scratch import read_scratch
from bkctl.tidb.schema.counters import has_separate_counters
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import Document, SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import PUBLIC, Column, Index, Table
from bkctl.tidb.tablecodec import table_prefix
from bkctl.tidb.values.encode_default import stored_default, with_read_time
from bkctl.tidb.values.import_jobs import Loaders, with_loaders
from bkctl.tidb.values.supported_features import read_known_model
from bkctl.verify.rows.counters import Counter, counters_of
from bkctl.verify.rows.report import Skip, SkippedCheck, TablePlace
from bkctl.verify.rows.value_hashes import has_sort_key

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_NO_COUNTERS = dict.fromkeys(("auto_inc_id", "auto_inc_id_extra", "auto_rand_id"), 0)


class CheckedIndex(Struct, frozen=True):
    """An index with entries in TiKV.

    - `ignored`: the IDs of the columns whose values cannot be taken from the rows.
    - `only_counted`: why rows do not have exactly one entry each, if so.
    """

    index: Index
    ignored: frozenset[int] = frozenset()
    only_counted: Skip | None = None


class CheckedTable(Struct, frozen=True):
    """A table whose rows are stored under `row_ids`: its own ID, or those of its partitions."""

    database: str
    model: Table
    row_ids: tuple[int, ...]
    indexes: tuple[CheckedIndex, ...]
    counters: tuple[Counter, ...]

    @property
    def keys(self) -> KeySet:
        """The keys of the rows and of all indexes."""
        ids = {*self.row_ids, *(self.model.id for each in self.indexes if each.index.is_global)}
        return KeySet.of(KeyRange(table_prefix(each), table_prefix(each + 1)) for each in ids)

    def owner(self, index: Index, row_id: int) -> int:
        """Return the table ID in the keys of `index`, for the table or partition ID `row_id`.

        That is `row_id` itself, unless the index is global.
        """
        return self.model.id if index.is_global else row_id

    def place(self, physical_id: int = 0, index: Index | None = None) -> TablePlace:
        """Return the names of the table, of its partition `physical_id`, and of `index`."""
        parts = (each.name.text for each in self.model.partitions if each.id == physical_id)
        name = "" if index is None else index.name.text
        return TablePlace(self.database, self.model.name.text, next(parts, ""), name)


class CheckedTables(Struct, frozen=True):
    """The tables to check. They stay compressed, because a cluster can have 100,000s of them."""

    packed: list[bytes]
    numbers: dict[int, int]

    def __iter__(self) -> Iterator[CheckedTable]:
        return map(_unpack, self.packed)

    def of(self, physical_id: int) -> CheckedTable | None:
        """Return the table that has this table or partition ID, or None."""
        number = self.numbers.get(physical_id)
        return None if number is None else _unpack(self.packed[number])

    def encode(self) -> bytes:
        """Serialize the table schemas, for a file that workers read with `load_tables`."""
        return msgspec.msgpack.encode(self)


@lru_cache(maxsize=1)
def load_tables(path: Path, cipher: Cipher | None) -> CheckedTables:
    """Read the schemas of the tables to check from the file that the main process wrote."""
    return msgspec.msgpack.decode(read_scratch(path, cipher), type=CheckedTables)


@lru_cache(maxsize=4)
def _unpack(packed: bytes) -> CheckedTable:
    return _DECODER.decode(lz4.block.decompress(packed))


_DECODER = msgspec.msgpack.Decoder(CheckedTable)


def select_tables(
    infos: Iterable[TableInfo], document_of: Callable[[TableInfo], Document]
) -> tuple[CheckedTables, list[SkippedCheck]]:
    """Return (tables whose rows can be checked, checks that the tables' schemas rule out).

    `document_of` returns a table's schema, including the next values of its ID counters.
    """
    tables, skipped = CheckedTables([], {}), list[SkippedCheck]()
    for stored in infos:
        # A copy, so that the parsed definition is not kept.
        info = replace(stored)
        table = _table(info, document_of, skipped.append)
        if table is not None:
            tables.numbers.update(dict.fromkeys(info.physical_ids, len(tables.packed)))
            tables.packed.append(lz4.block.compress(msgspec.msgpack.encode(table)))
    return tables, skipped


def tables_in_meta_keys(
    schemas: SchemaReader, loaders: Loaders, ids: Collection[int] = ()
) -> tuple[CheckedTables, list[SkippedCheck]]:
    """Read TiDB's meta keys, and return (tables whose rows can be checked, checks to skip).

    `ids` selects the tables; if it is empty, all are selected.
    """
    infos = list(with_loaders(schemas.all_tables(keep_unreadable=True), loaders))
    schemas.read_counters(infos)
    wanted = (each for each in infos if not ids or each.id in ids)
    if schemas.has_counters:
        return select_tables(wanted, schemas.table_info_with_counters)
    # TiDB's system tables always have counters, so another program has written these schemas.
    return select_tables(wanted, lambda info: {**info.document, **_NO_COUNTERS})


def _table(
    info: TableInfo,
    document_of: Callable[[TableInfo], Document],
    skip: Callable[[SkippedCheck], None],
) -> CheckedTable | None:
    place = TablePlace(info.database.name, info.name)
    try:
        if info.problem:
            raise CorruptionError(info.problem)
        if info.document.get("view") or info.document.get("sequence"):
            return None
        document = document_of(info) | {"index_info": info.document.get("index_info")}
        model = read_known_model(document)
    except (CorruptionError, UsageError):
        skip(SkippedCheck(place, Skip.UNKNOWN_SCHEMA))
        return None
    if document.get("state", PUBLIC) != PUBLIC:
        skip(SkippedCheck(place, Skip.UNFINISHED_DDL))
        return None
    if TEMPORARY_SUFFIX.search(info.name):
        skip(SkippedCheck(place, Skip.UNFINISHED_RESTORE))
        return None
    if info.unfinished:
        skip(SkippedCheck(place, Skip.UNFINISHED_LOAD))
        return None
    model, unknown = _without_unknown_defaults(model)
    indexes = []
    for index in model.index_info or ():
        if index.is_primary and model.is_clustered:
            continue
        own = replace(place, index=index.name.text)
        if reason := _obstacle(model, index):
            skip(SkippedCheck(own, reason))
        elif index.mv_index or index.condition:
            reason = Skip.MULTI_VALUED if index.mv_index else Skip.PARTIAL
            skip(SkippedCheck(own, reason))
            indexes.append(CheckedIndex(index, only_counted=reason))
        else:
            ignored: set[int] = set()
            for reason, columns in _uncompared(indexed_columns(model, index), unknown):
                skip(SkippedCheck(own, reason, tuple(each.name.text for each in columns)))
                ignored.update(each.id for each in columns if reason is not Skip.SORT_KEY)
            indexes.append(CheckedIndex(index, frozenset(ignored)))
    row_ids = tuple(each.id for each in model.partitions) or (model.id,)
    counters = counters_of(model, has_separate=has_separate_counters(document))
    return CheckedTable(place.database, model, row_ids, tuple(indexes), tuple(counters))


def indexed_columns(table: Table, index: Index) -> list[Column]:
    """Return the columns of an index, in its order."""
    return [(table.cols or [])[each.offset] for each in index.columns]


def _obstacle(table: Table, index: Index) -> Skip | None:
    if index.is_columnar:
        return Skip.COLUMNAR
    is_changing = table.partition is not None and table.partition.is_changing
    if index.state != PUBLIC or is_changing:
        return Skip.UNFINISHED_DDL
    if any(each.state != PUBLIC for each in indexed_columns(table, index)):
        return Skip.UNFINISHED_DDL
    return None


def _uncompared(columns: list[Column], unknown: set[int]) -> Iterator[tuple[Skip, list[Column]]]:
    stored = [each for each in columns if not each.is_virtual]
    found = {
        Skip.VIRTUAL_COLUMN: [each for each in columns if each.is_virtual],
        Skip.UNKNOWN_DEFAULT: [each for each in stored if each.id in unknown],
        Skip.SORT_KEY: [each for each in stored if has_sort_key(each)],
    }
    return ((reason, own) for reason, own in found.items() if own)


def _without_unknown_defaults(table: Table) -> tuple[Table, set[int]]:
    """Return (schema with unknown column defaults set to NULL, IDs of those columns).

    These are the defaults that apply to rows written before the column was added.
    """
    columns, unknown = [], set()
    for column, fixed in zip(table.cols or (), with_read_time(table, 0).cols or (), strict=True):
        try:
            stored_default(column)
        except UsageError:
            unknown.add(column.id)
        if column != fixed:
            unknown.add(column.id)
        without = replace(column, origin_default=None, origin_default_bit=None)
        columns.append(without if column.id in unknown else column)
    return replace(table, cols=columns), unknown
