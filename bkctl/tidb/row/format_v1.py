"""Decodes TiDB's row format 1: a column ID and a value for each column, both as datums.

Most rows have the same columns in the same order, so all rows are read in lockstep: first the first
column of every row, then the second, and so on.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U8, ByteStrings
from bkctl.tidb.row.cells import Cells, DamagedRowError
from bkctl.tidb.row.datum_reader import NULL, SIGNED, DatumReader, from_zigzag

_MOST_COLUMNS = 1 << 13


class OldRows:
    """A batch of table rows stored in TiDB's older row format (version 1).

    `data` is the buffer that holds their decoded column values.
    """

    def __init__(self, rows: ByteStrings) -> None:
        self._rows, self._reader, self._count = rows, DatumReader(rows), len(rows)
        self._columns: dict[int, list[tuple[I64, I64, I64]]] = {}
        # A row without columns is stored as a single NULL.
        is_empty = (rows.lengths == 1) & (rows.data[rows.starts] == NULL)
        places = np.flatnonzero(~is_empty)
        at, left = rows.starts[places], _MOST_COLUMNS
        while len(places):
            if not left:
                raise DamagedRowError(
                    int(places[0]), "the row has more columns than a table can have"
                )
            left -= 1
            at = self._read_column(places, at)
            is_open = at < self._reader.ends[places]
            places, at = places[is_open], at[is_open]
        self.data: U8 = self._reader.data

    def cells(self, column_id: int) -> Cells:
        """Return the values of one column for all rows."""
        starts, lengths = np.zeros(self._count, np.int64), np.zeros(self._count, np.int64)
        is_missing = np.ones(self._count, np.bool_)
        for places, found, sizes in self._columns.get(column_id, ()):
            is_missing[places], starts[places], lengths[places] = False, found, sizes
        is_null = lengths < 0
        lengths[is_null] = 0
        return Cells(ByteStrings(self.data, starts, lengths), is_null, is_missing)

    def _read_column(self, places: I64, at: I64) -> I64:
        """Read one column ID and value from each of several rows, and record where the values are.

        `places` has the indexes of these rows, and `at` has the offset at which to read in each.
        Return the offsets of the next column.
        """
        if (is_other := self._rows.data[at] != SIGNED).any():
            raise DamagedRowError(
                int(places[is_other.argmax()]), "the row has a column value without a column ID"
            )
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
