"""Recognize the keys of tables and indexes that TiDB has dropped.

Once GC has passed a DROP or TRUNCATE, each store deletes these keys by itself, outside Raft, so the
replicas can differ there. Nothing is deleted that exists at a timestamp after the GC safe point.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.source.plan.tidb_safe_point import latest_pairs
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, part_of

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore

_KEYSPACE_PREFIX = 4
_Indexes = dict[int, frozenset[int]]
"""The index IDs of each table and partition, by its ID."""


class DroppedTables:
    """A lookup in the schemas at `ts`, which are read on first use.

    The newest version in any store counts, so a replica that has lost a table's definition does not
    hide that table. Unless `covered` has all keys of the schemas, no key counts as dropped.
    """

    def __init__(self, sources: Sequence[OpenStore], ts: int, covered: KeySet) -> None:
        self._sources, self._ts, self._covered = sources, ts, covered
        self._prefix_size = _KEYSPACE_PREFIX if sources[0].ident.api_version == API_V2 else 0
        self._by_keyspace: dict[bytes, _Indexes] = {}

    def has(self, raw_key: bytes) -> bool:
        """Return whether a key is a row or an index entry that no schema accounts for."""
        prefix, part = raw_key[: self._prefix_size], part_of(raw_key[self._prefix_size :])
        if part is None:
            return False
        if prefix not in self._by_keyspace:
            self._by_keyspace[prefix] = self._read(prefix)
        if not (tables := self._by_keyspace[prefix]):
            return False
        if (indexes := tables.get(part.table_id)) is None:
            return True
        return part.index_id is not None and part.index_id not in indexes

    def has_all(self, keys: KeyRange) -> bool:
        """Return whether a range lies within the rows or one index of a dropped table."""
        start, end = (key[self._prefix_size :] for key in (keys.start_key, keys.end_key))
        is_one_keyspace = keys.end_key.startswith(keys.start_key[: self._prefix_size])
        return is_one_keyspace and part_of(start) == part_of(end) and self.has(keys.start_key)

    def _read(self, prefix: bytes) -> _Indexes:
        if not self._covered.has(KeyRange(prefix + SCHEMAS, prefix + SCHEMAS_END)):
            return {}
        found: _Indexes = {}
        try:
            for table in SchemaReader(partial(self._pairs, prefix)).all_tables():
                indexes = frozenset(index.id for index in table.indexes)
                found |= dict.fromkeys((table.id, *table.physical_ids), indexes)
        except CorruptionError:
            return {}  # Any table may be the one that cannot be read, so every difference counts.
        return found

    def _pairs(self, prefix: bytes, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key, value in latest_pairs(self._sources, prefix + start, prefix + end, self._ts):
            yield key[len(prefix) :], value
