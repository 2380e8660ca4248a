"""Decide which keys can be compared between two reads at the same timestamp.

Holding GC does not freeze all of the past. Each store deletes the tables and indexes that were
dropped earlier whenever it likes, and ADD INDEX ingests entries with older timestamps. So among
TiDB's table keys, only the rows and public indexes of existing tables can be compared. All other
keys can, including the meta keys and those of other applications.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.tidb.schema.meta_reader import Records, SchemaReader, TableInfo
from bkctl.tidb.tablecodec import MAX_TABLE_ID, TablePart, table_prefix


def comparable_keys(records: Records, keyspaces: Iterable[bytes] = (b"",)) -> KeySet:
    """Return the keys that can be compared, by the schemas that `records` reads at that timestamp.

    `keyspaces` are the key prefixes under which a TiDB may keep its data. Raise CorruptionError if
    a schema is invalid.
    """
    changing: list[KeyRange] = []
    for prefix in keyspaces:
        if (schemas := schemas_in(records, prefix)).databases:
            existing = KeySet.of(keys for each in schemas.all_tables() for keys in _ranges(each))
            others = KeySet((KeyRange(table_prefix(0), table_prefix(MAX_TABLE_ID)),)) - existing
            changing += (KeyRange(prefix + e.start_key, prefix + e.end_key) for e in others.ranges)
    return ALL_KEYS - KeySet.of(changing)


def schemas_in(records: Records, prefix: bytes) -> SchemaReader:
    """Return a reader of the schemas of the TiDB whose keys start with `prefix`."""

    def without_prefix(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key, value in records(prefix + start, prefix + end):
            yield key[len(prefix) :], value

    return SchemaReader(without_prefix)


def _ranges(table: TableInfo) -> Iterator[KeyRange]:
    for table_id in table.physical_ids:
        yield KeyRange(TablePart(table_id).prefix, table_prefix(table_id + 1))
        for index in table.indexes:
            yield KeyRange(*(TablePart(table_id, index.id + n).prefix for n in (0, 1)))
