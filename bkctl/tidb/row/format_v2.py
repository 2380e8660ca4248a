"""Rows of format 2, of which each tells where its columns are.

    80 | flags (1: large, 2: checksum) | columns with values (2, LE) | those of NULL (2)
    ids of both, each ascending (1 byte each, large: 4)
    where each value ends (2 bytes each, large: 4) | the values | checksum

Source: TiDB's rowcodec package.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U8, ByteStrings, gather
from bkctl.tidb.row.cells import Cells, DamagedRowError

_HEAD = 6


class NewRows:
    """Some rows, all large or none; `counts` are their columns with values, and those of NULL.

    Each takes as much room here as the widest: they should have about as many columns.
    """

    def __init__(self, rows: ByteStrings, counts: I64, *, is_large: bool) -> None:
        id_type, end_type = ("<u4", "<u4") if is_large else ("u1", "<u2")
        id_size, end_size = np.dtype(id_type).itemsize, np.dtype(end_type).itemsize
        self._valued, self._of_all = counts[:, 0], counts.sum(axis=1)
        ends_at = rows.starts + _HEAD + self._of_all * id_size
        self._values_at = ends_at + self._valued * end_size
        self._room = rows.starts + rows.lengths - self._values_at
        if (is_short := self._room < 0).any():
            raise DamagedRowError(int(is_short.argmax()), "it is cut short")
        most_ids, most_ends = int(self._of_all.max()), int(self._valued.max())
        self._data = rows.data
        data = _with_room(rows.data, int(ends_at.max()) + most_ends * end_size)
        ids = gather(data, rows.starts + _HEAD, most_ids * id_size)
        self._is_alike = bool((counts == counts[0]).all() and (ids == ids[0]).all())
        self._ids = ids.view(id_type)
        self._ends = gather(data, ends_at, most_ends * end_size).view(end_type)

    def cells(self, column_id: int) -> Cells:
        """The column of that id."""
        count = len(self._room)
        starts, lengths = np.zeros(count, np.int64), np.zeros(count, np.int64)
        is_null, is_missing = np.zeros(count, np.bool_), np.ones(count, np.bool_)
        if self._is_alike:
            (places,) = (self._ids[0] == column_id).nonzero()
            if len(places):
                is_missing[:] = False
                if places[0] < self._valued[0]:
                    starts, lengths = self._in_all(int(places[0]))
                else:
                    is_null[:] = True
        else:
            same = np.flatnonzero(self._ids == column_id)
            rows, places = np.divmod(same, max(self._ids.shape[1], 1))
            is_there = places < self._of_all[rows]  # behind them is what they have else
            rows, places = rows[is_there], places[is_there]
            has_value = places < self._valued[rows]
            is_missing[rows], is_null[rows] = False, ~has_value
            rows, places = rows[has_value], places[has_value]
            starts[rows], lengths[rows] = self._in_some(rows, places)
        return Cells(ByteStrings(self._data, starts, lengths), is_null, is_missing)

    def _in_all(self, place: int) -> tuple[I64, I64]:
        """Where the values at one place begin, and how long they are."""
        ends = self._ends[:, place].astype(np.int64)
        begins = self._ends[:, place - 1].astype(np.int64) if place else np.zeros_like(ends)
        if (is_wrong := (begins > ends) | (ends > self._room)).any():
            raise _misplaced(int(is_wrong.argmax()))
        return self._values_at + begins, ends - begins

    def _in_some(self, rows: I64, places: I64) -> tuple[I64, I64]:
        """Where values of some rows begin, and how long they are, with a place for each."""
        ends = self._ends[rows, places].astype(np.int64)
        begins = np.where(places > 0, self._ends[rows, places - 1], 0).astype(np.int64)
        if (is_wrong := (begins > ends) | (ends > self._room[rows])).any():
            raise _misplaced(int(rows[is_wrong.argmax()]))
        return self._values_at[rows] + begins, ends - begins


def _with_room(data: U8, size: int) -> U8:
    """The buffer, with zeros at its end if it is smaller."""
    return (
        np.concatenate((data, np.zeros(size - len(data), np.uint8))) if size > len(data) else data
    )


def _misplaced(row: int) -> DamagedRowError:
    return DamagedRowError(row, "its values are not where it says")
