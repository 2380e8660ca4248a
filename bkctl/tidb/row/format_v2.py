"""Decodes TiDB's row format 2, whose header lists the column IDs and value offsets.

    80 | flags (1: large, 2: checksum) | number of non-NULL columns (2, LE) | of NULL columns (2)
    column IDs of both groups, each ascending (1 byte each, large: 4)
    value end offsets (2 bytes each, large: 4) | values | checksum

Source: TiDB's rowcodec package.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U8, ByteStrings, gather
from bkctl.tidb.row.cells import CellGrid, Cells, DamagedRowError

_HEAD = 6


class NewRows:
    """Finds column values in a batch of rows that are stored in TiDB's row format 2.

    The constructor takes:
    - `rows`: the encoded rows.
    - `counts`: two numbers per row: how many of its columns are non-NULL, and how many are NULL.
    - `is_large`: whether the rows use the format's "large" variant, with 4-byte column IDs and
      offsets. A batch cannot mix the two variants.

    Pass rows with similar numbers of columns: memory is allocated as if every row had the most.
    """

    def __init__(self, rows: ByteStrings, counts: I64, *, is_large: bool) -> None:
        id_type, end_type = ("<u4", "<u4") if is_large else ("u1", "<u2")
        id_size, end_size = np.dtype(id_type).itemsize, np.dtype(end_type).itemsize
        self._valued, self._column_counts = counts[:, 0], counts.sum(axis=1)
        ends_at = rows.starts + _HEAD + self._column_counts * id_size
        self._values_at = ends_at + self._valued * end_size
        self._room = rows.starts + rows.lengths - self._values_at
        if (is_short := self._room < 0).any():
            raise DamagedRowError(int(is_short.argmax()), "the row is truncated")
        most_ids, most_ends = int(self._column_counts.max()), int(self._valued.max())
        self._data = rows.data
        data = _padded(rows.data, int(ends_at.max()) + most_ends * end_size)
        ids = gather(data, rows.starts + _HEAD, most_ids * id_size)
        self._is_alike = bool((counts == counts[0]).all() and (ids == ids[0]).all())
        self._ids = ids.view(id_type)
        self._ends = gather(data, ends_at, most_ends * end_size).view(end_type)

    def cells(self, column_id: int) -> Cells:
        """Return the values of one column for all rows."""
        count = len(self._room)
        starts, lengths = np.zeros(count, np.int64), np.zeros(count, np.int64)
        is_null, is_missing = np.zeros(count, np.bool_), np.ones(count, np.bool_)
        if self._is_alike:
            (places,) = (self._ids[0] == column_id).nonzero()
            if len(places):
                is_missing[:] = False
                if places[0] < self._valued[0]:
                    starts, lengths = self._locate_in_all_rows(int(places[0]))
                else:
                    is_null[:] = True
        else:
            same = np.flatnonzero(self._ids == column_id)
            rows, places = np.divmod(same, max(self._ids.shape[1], 1))
            is_in_header = places < self._column_counts[rows]  # ignore matches past the IDs
            rows, places = rows[is_in_header], places[is_in_header]
            has_value = places < self._valued[rows]
            is_missing[rows], is_null[rows] = False, ~has_value
            rows, places = rows[has_value], places[has_value]
            starts[rows], lengths[rows] = self._locate_in_rows(rows, places)
        return Cells(ByteStrings(self._data, starts, lengths), is_null, is_missing)

    def grid(self, column_ids: I64) -> CellGrid:
        """Return the values of several columns, which is much faster than one after another."""
        ids, width = self._ids[:1] if self._is_alike else self._ids, len(column_ids)
        known = np.full(column_ids.max() + 2, width)
        known[column_ids] = np.arange(width)
        order, slots = np.arange(ids.shape[1]), known.take(ids, mode="clip")
        slots[order >= self._column_counts[: len(ids), None]] = width
        places = np.full((len(ids), width + 1), -1)
        np.put_along_axis(places, slots, order[None], axis=1)
        places = places[:, :width]
        has_value = (places >= 0) & (places < self._valued[: len(ids), None])
        bounds = np.zeros((len(self._ends), self._ends.shape[1] + 1), self._ends.dtype)
        bounds[:, 1:] = self._ends
        firsts = places * has_value
        if self._is_alike:
            begins, ends = (bounds.take(each[0], axis=1) for each in (firsts, firsts + has_value))
        else:
            firsts += np.arange(len(bounds))[:, None] * bounds.shape[1]
            begins, ends = bounds.take(firsts), bounds.take(firsts + has_value)
        if (is_wrong := (begins > ends).any(axis=1) | (ends.max(axis=1) > self._room)).any():
            raise _misplaced(int(is_wrong.argmax()))
        is_missing = np.broadcast_to(places < 0, begins.shape)
        starts, lengths = self._values_at[:, None] + begins, (ends - begins).astype(np.int64)
        return CellGrid(self._data, starts, lengths, ~(has_value | is_missing), is_missing)

    def _locate_in_all_rows(self, place: int) -> tuple[I64, I64]:
        """Return the start offset and length of the value at position `place` in every row."""
        ends = self._ends[:, place].astype(np.int64)
        begins = self._ends[:, place - 1].astype(np.int64) if place else np.zeros_like(ends)
        if (is_wrong := (begins > ends) | (ends > self._room)).any():
            raise _misplaced(int(is_wrong.argmax()))
        return self._values_at + begins, ends - begins

    def _locate_in_rows(self, rows: I64, places: I64) -> tuple[I64, I64]:
        """Return the byte offset and length of one column value in each of several rows.

        `rows` has the row indexes. `places` says which value to find in each row: 0 for its first
        non-NULL value, 1 for the second, and so on.
        """
        ends = self._ends[rows, places].astype(np.int64)
        begins = np.where(places > 0, self._ends[rows, places - 1], 0).astype(np.int64)
        if (is_wrong := (begins > ends) | (ends > self._room[rows])).any():
            raise _misplaced(int(rows[is_wrong.argmax()]))
        return self._values_at[rows] + begins, ends - begins


def _padded(data: U8, size: int) -> U8:
    """Return the buffer, padded with zeros to at least `size` bytes."""
    return (
        np.concatenate((data, np.zeros(size - len(data), np.uint8))) if size > len(data) else data
    )


def _misplaced(row: int) -> DamagedRowError:
    return DamagedRowError(
        row, "the row's header has invalid value offsets, so its columns cannot be located"
    )
