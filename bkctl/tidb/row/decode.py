"""Locates the values of a column in a batch of stored rows, in either row format.

    format 2   80 | flags | column counts | IDs | value end offsets | values; see `format_v2`
    format 1   ID, value, ID, value, …; see `format_v1`

Source: TiDB's rowcodec and tablecodec packages.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from bkctl.codec.strings import I64, ByteStrings, distinct, gather
from bkctl.tidb.row.cells import SLACK, CellGrid, Cells, DamagedRowError
from bkctl.tidb.row.datums import read_datum
from bkctl.tidb.row.format_v1 import OldRows
from bkctl.tidb.row.format_v2 import NewRows

__all__ = ["Cells", "DamagedRowError", "StoredRows", "text_in_handle", "text_in_row"]

_FORMAT_2, _LARGE = 0x80, 1
_HEAD = 6
_TEXT = b"\x01"


class StoredRows:
    """A batch of stored TiDB rows, in row format 1 or 2, that is decoded one column at a time.

    `data` is the buffer that holds their values. A corrupt row raises DamagedRowError.
    """

    def __init__(self, rows: ByteStrings) -> None:
        self._count, self.data = len(rows), rows.data
        self._groups = list(self._grouped(rows)) if len(rows) else []

    def __len__(self) -> int:
        return self._count

    def cells(self, column_id: int) -> Cells:
        """Return the values of one column for all rows."""
        if len(self._groups) == 1:
            return self._groups[0][1].cells(column_id)
        starts, lengths = np.zeros(self._count, np.int64), np.zeros(self._count, np.int64)
        is_null, is_missing = np.zeros(self._count, np.bool_), np.zeros(self._count, np.bool_)
        for places, rows in self._groups:
            with _mapping_row_indexes(places):
                found = rows.cells(column_id)
            starts[places], lengths[places] = found.values.starts, found.values.lengths
            is_null[places], is_missing[places] = found.is_null, found.is_missing
        return Cells(ByteStrings(self.data, starts, lengths), is_null, is_missing)

    def grid(self, column_ids: I64) -> CellGrid | None:
        """Return the values of one or more columns, or None if any row is in format 1."""
        found = []
        for places, rows in self._groups:
            if isinstance(rows, OldRows):
                return None
            with _mapping_row_indexes(places):
                found.append(rows.grid(column_ids))
        if len(found) < 2:
            return found[0] if found else None
        order = np.concatenate([places for places, _ in self._groups]).argsort()
        return CellGrid(
            self.data,
            np.concatenate([each.starts for each in found])[order],
            np.concatenate([each.lengths for each in found])[order],
            np.concatenate([each.is_null for each in found])[order],
            np.concatenate([each.is_missing for each in found])[order],
        )

    def _grouped(self, rows: ByteStrings) -> Iterator[tuple[I64, NewRows | OldRows]]:
        """Group stored rows by row format, and yield each group's row indexes and decoder."""
        if not rows.lengths.all():
            raise _truncated_row(int(rows.lengths.argmin()))
        is_new = rows.data[rows.starts] == _FORMAT_2
        if not is_new.all():
            places = np.flatnonzero(~is_new)
            with _mapping_row_indexes(places):
                old = OldRows(rows.take(places))
            self.data = old.data
            yield places, old
        elif int((rows.starts + rows.lengths).max()) + SLACK > len(rows.data):
            self.data = np.concatenate((rows.data, np.zeros(SLACK, np.uint8)))
        if is_new.any():
            rows = ByteStrings(self.data, rows.starts, rows.lengths, rows.width)
            yield from _group_by_shape(rows, np.flatnonzero(is_new))


def _group_by_shape(rows: ByteStrings, places: I64) -> Iterator[tuple[I64, NewRows]]:
    """Split stored rows (TiDB's row format 2) into groups that NumPy can decode in one pass.

    Only the rows at the indexes `places` are used. Rows go in the same group if they have a similar
    number of columns, and use the same number of bytes per column ID. Yield each group's row
    indexes and its decoder.
    """
    some = rows.take(places)
    if (is_short := some.lengths < _HEAD).any():
        raise _truncated_row(int(places[is_short.argmax()]))
    heads = gather(some.data, some.starts, _HEAD)
    counts = heads[:, 2:].copy().view("<u2").astype(np.int64)
    kinds = np.frexp(counts.sum(axis=1))[1] * 2 + (heads[:, 1] & _LARGE)
    for kind in distinct(kinds)[0].tolist():
        own = np.flatnonzero(kinds == kind)
        with _mapping_row_indexes(places[own]):
            yield places[own], NewRows(some.take(own), counts[own], is_large=bool(kind & _LARGE))


@contextmanager
def _mapping_row_indexes(places: I64) -> Iterator[None]:
    """Make a DamagedRowError raised for a subset of rows report the row's index in the full batch.

    `places` has the batch index of each row in the subset.
    """
    try:
        yield
    except DamagedRowError as e:
        raise DamagedRowError(int(places[e.row]), str(e)) from None


def text_in_row(row: bytes, column_id: int) -> bytes | None:
    """Return the bytes of a string column in one row, or None if it is NULL or missing.

    Raise CorruptionError if the row is malformed.
    """
    cells = StoredRows(ByteStrings.of([row])).cells(column_id)
    return None if cells.is_null[0] or cells.is_missing[0] else cells.values[0]


def text_in_handle(handle: bytes) -> bytes | None:
    """Return the first column of an encoded clustered primary key, or None if not a string."""
    return read_datum(handle, 0)[0] if handle.startswith(_TEXT) else None


def _truncated_row(place: int) -> DamagedRowError:
    return DamagedRowError(place, "the row is truncated")
