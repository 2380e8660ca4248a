"""Rows of format 1: for each column its id and its value, both as `datums` has them.

Most rows have the same columns in the same order. So all are read in step: the first column of
each, then the second.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U8, ByteStrings
from bkctl.tidb.row.cells import Cells, DamagedRowError
from bkctl.tidb.row.datum_reader import NULL, SIGNED, DatumReader, from_zigzag

_MOST_COLUMNS = 1 << 13


class OldRows:
    """Some rows; `data` is the buffer in which their cells are."""

    def __init__(self, rows: ByteStrings) -> None:
        self._rows, self._reader, self._count = rows, DatumReader(rows), len(rows)
        self._columns: dict[int, list[tuple[I64, I64, I64]]] = {}
        # A row without columns is a NULL alone.
        is_empty = (rows.lengths == 1) & (rows.data[rows.starts] == NULL)
        places = np.flatnonzero(~is_empty)
        at, left = rows.starts[places], _MOST_COLUMNS
        while len(places):
            if not left:
                raise DamagedRowError(int(places[0]), "it has more columns than a table can")
            left -= 1
            at = self._read_column(places, at)
            is_open = at < self._reader.ends[places]
            places, at = places[is_open], at[is_open]
        self.data: U8 = self._reader.data

    def cells(self, column_id: int) -> Cells:
        """The column of that id."""
        starts, lengths = np.zeros(self._count, np.int64), np.zeros(self._count, np.int64)
        is_missing = np.ones(self._count, np.bool_)
        for places, found, sizes in self._columns.get(column_id, ()):
            is_missing[places], starts[places], lengths[places] = False, found, sizes
        is_null = lengths < 0
        lengths[is_null] = 0
        return Cells(ByteStrings(self.data, starts, lengths), is_null, is_missing)

    def _read_column(self, places: I64, at: I64) -> I64:
        """Read the next column of some rows; where the one behind it begins."""
        if (is_other := self._rows.data[at] != SIGNED).any():
            raise DamagedRowError(int(places[is_other.argmax()]), "it has a value without an id")
        numbers, at = self._reader.varints(places, at + 1)
        ids = from_zigzag(numbers)
        starts, sizes, ends = self._reader.read(places, at)
        if (ids == ids[0]).all():
            self._columns.setdefault(int(ids[0]), []).append((places, starts, sizes))
            return ends
        for column_id in np.unique(ids).tolist():
            own = np.flatnonzero(ids == column_id)
            column = self._columns.setdefault(column_id, [])
            column.append((places[own], starts[own], sizes[own]))
        return ends
