"""Determine which TiDB tables and indexes a backup's damage affects.

rows are missing                        the index has dangling entries
entries are missing                     the index is incomplete
rows, entries or the table's
definition are uncertain or older       the index is stale: any entry can be wrong
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_damage import ChainDamage, keys_of
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.schema.counters import KINDS
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import DatabaseInfo
from bkctl.tidb.schema.repair_statements import stored_indexes
from bkctl.tidb.schema.table_info import Index, Table
from bkctl.tidb.tablecodec import TablePart, hash_range
from bkctl.user_data import private

DATABASE_LIST = KeyRange(*hash_range(b"DBs"))
"""The meta keys that list TiDB's databases."""


class TableDamage(Struct, frozen=True):
    """The effect of a backup's damage on one table.

    - `ranges`: the damage among the table's rows and index entries.
    - `rows`: the damage among its rows.
    - `dangling`, `incomplete`, `stale`: its indexes that have entries for lost rows, that are
      missing entries, and in which any entry can be wrong.
    - `has_doubted_definition`, `has_doubted_counters`: the meta keys with its schema or its ID
      counters may be wrong.
    """

    ranges: ChainDamage
    rows: ChainDamage
    dangling: tuple[Index, ...]
    incomplete: tuple[Index, ...]
    stale: tuple[Index, ...]
    has_doubted_definition: bool
    has_doubted_counters: bool

    def is_consistent(self, index: Index) -> bool:
        """Return whether an index in the backup agrees with the rows in the backup."""
        return all(index.id != each.id for each in (*self.dangling, *self.incomplete, *self.stale))


class DamageFinder:
    """Finds the damage of single tables in the backup chain that `reader` reads."""

    def __init__(self, damage: ChainDamage, reader: ChainReader) -> None:
        self._damage, self._reader = damage, reader
        self._missing, self._doubted = damage.missing, damage.doubted
        self._absent, self._any = keys_of(damage.absent), self._missing | self._doubted

    def affects(self, database_id: int, physical_ids: Sequence[int]) -> bool:
        """Return whether a table may be damaged; its own ID comes first in `physical_ids`."""
        keys = keys_of_ids(physical_ids)
        if not keys - self._absent:
            return False  # The backup is not meant to have this table.
        meta = _meta_keys(database_id, physical_ids[0], (b"Table", *KINDS))
        return bool(self._any & (keys | meta))

    def examine(self, database_id: int, table: Table) -> TableDamage:
        """Return the damage of a table."""
        ids = [each.id for each in table.partitions] or [table.id]
        is_doubted = bool(self._doubted & _meta_keys(database_id, table.id, (b"Table",)))
        dangling, incomplete, stale = dict[int, Index](), dict[int, Index](), dict[int, Index]()
        for index in stored_indexes(table):
            groups = [(table.id, ids)] if index.is_global else [(each, [each]) for each in ids]
            for owner, row_owners in groups:
                entries = _keys([TablePart(owner, index.id)])
                rows = _keys(map(TablePart, row_owners))
                if is_doubted or self._doubted & (rows | entries):
                    if self._has_any(rows | entries):
                        stale[index.id] = index
                    continue
                if self._missing & rows and self._has_any(entries):
                    dangling[index.id] = index
                if self._missing & entries and self._has_any(rows):
                    incomplete[index.id] = index
        return TableDamage(
            self._damage.within(keys_of_ids([table.id, *ids])),
            self._damage.within(_keys(map(TablePart, ids))),
            tuple(each for each in dangling.values() if each.id not in stale),
            tuple(each for each in incomplete.values() if each.id not in stale),
            tuple(stale.values()),
            is_doubted,
            bool(self._any & _meta_keys(database_id, table.id, _counter_kinds(table))),
        )

    def _has_any(self, keys: KeySet) -> bool:
        scans = (self._reader.pairs(each.start_key, each.end_key) for each in keys.ranges)
        return any(next(pairs, None) is not None for pairs in scans)


def entry_ranges(table: Table, index: Index) -> tuple[KeyRange, ...]:
    """Return the key ranges of an index's entries, in order."""
    ids = [each.id for each in table.partitions if not index.is_global] or [table.id]
    return _keys(TablePart(each, index.id) for each in ids).ranges


def describe_table_damage(table: Table, damage: TableDamage) -> Iterator[str]:
    """Yield warnings about a damaged table, except about its indexes and ID counters."""
    kinds = (
        ("some rows are lost", damage.rows.lost),
        ("some keys are not in the backup", damage.ranges.absent),
        ("some rows are uncertain", damage.rows.uncertain),
        ("some rows are from an older backup", damage.rows.older),
        ("the definition may be outdated", damage.has_doubted_definition),
    )
    yield from (text for text, is_true in kinds if is_true)
    if table.sequence is not None and damage.has_doubted_counters:
        yield "the sequence may repeat values; set its next value with SETVAL()"


def describe_lost_definitions(
    damage: ChainDamage, databases: Iterable[DatabaseInfo]
) -> Iterator[str]:
    """Yield a message for each way in which databases or their tables may be missing."""
    missing, doubted = damage.missing, damage.doubted
    if missing.meets(DATABASE_LIST) or doubted.meets(DATABASE_LIST):
        yield "TiDB's list of databases is damaged, so entire databases may be missing"
    for each in databases:
        keys = KeyRange(*hash_range(b"DB:%d" % each.id, b"Table:", b"Table;"))
        if missing.meets(keys):
            yield (
                f"table definitions of database {private(quoted(each.name))} are lost, so tables "
                "may be missing; --fill-from takes the definitions from an older backup"
            )
        elif doubted.meets(keys):
            yield (
                f"table definitions of database {private(quoted(each.name))} may be outdated, so "
                "recently created or truncated tables may be missing or empty"
            )


def _counter_kinds(table: Table) -> frozenset[bytes]:
    has_ids = table.auto_increment_column or table.auto_random_bits or not table.is_clustered
    return KINDS if table.view is None and (has_ids or table.sequence) else frozenset()


def _keys(parts: Iterable[TablePart]) -> KeySet:
    return KeySet.of(KeyRange(each.prefix, each.end) for each in parts)


def _meta_keys(database_id: int, table_id: int, kinds: Iterable[bytes]) -> KeySet:
    starts = (hash_range(b"DB:%d" % database_id, b"%b:%d" % (kind, table_id))[0] for kind in kinds)
    return KeySet.of(KeyRange(key, key + b"\0") for key in starts)
