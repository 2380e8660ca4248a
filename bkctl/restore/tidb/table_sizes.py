"""Derives table sizes from the file list in the backup metadata."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.restore.plan import RestorePlan
from bkctl.tidb.tablecodec import TablePart, part_of, table_prefix


class TableSize(Struct, frozen=True):
    """A table's row count, and the size in bytes of its keys and values, including indexes."""

    rows: int
    size: int


class KnownSizes:
    """Computes the row counts and sizes of tables from the file statistics in backupmeta.

    This works only if each SST file of a table holds either only its rows or only one of its
    indexes.
    """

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
        # An incremental backup may overwrite rows of its base, so their sizes cannot be added.
        self._is_known = len(plan.chain) == 1
        self._others = KeySet.of(others)

    def of(self, physical_ids: Iterable[int]) -> TableSize | None:
        """Return the total size of the given table and partition IDs, or None if it is unknown."""
        rows = size = 0
        for table_id in physical_ids:
            keys = KeyRange(table_prefix(table_id), table_prefix(table_id + 1))
            if not self._is_known or self._others.within(keys):
                return None
            for part, kvs, nbytes in self._parts.get(table_id, ()):
                rows += kvs if part.index_id is None else 0
                size += nbytes
        return TableSize(rows, size)
