"""Rewrites the column IDs inside batches of rows.

    format 2   80 | flags | number of non-NULL columns (2, LE) | of NULL columns (2, LE)
               IDs of both groups, each ascending | value end offsets | values | checksum
               flags: 1 IDs and offsets take 4 bytes, not 1 and 2; 2 a checksum follows
    format 1   column ID, value; each preceded by a type flag

Format 2 is vectorized: the columns of all rows form one list of cells, which is renumbered, sorted
and encoded again. Row checksums cover the old bytes and are removed, which TiDB permits. Source:
TiDB's rowcodec, codec and types packages.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping

import numpy as np
from msgspec import Struct

from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import I64, SLACK, U8, ByteStrings, Mask, every, gather, put
from bkctl.codec.varint import decode_zigzag, encode_zigzag
from bkctl.errors import CorruptionError
from bkctl.tidb.row.datums import read_datum
from bkctl.tidb.values.encode_value import StoredValue

FORMAT_2 = 0x80
_LARGE, _CHECKSUM = 1, 2
_HEAD = 6
_MOST_SMALL, _MOST_SMALL_ID = 0xFFFF, 0xFF
_NULL_ROW = b"\0"
_ID_FLAG = b"\x08"
# The working memory of one cell, in bytes.
_CELL_BYTES = 128

Fills = Mapping[int, "StoredValue | None"]
"""Maps new column IDs to the default values to write into rows that do not have the column."""


class RowIds:
    """Rewrites backed-up rows so that they use the column IDs of the table they are restored into.

    `ids` maps each old column ID to the new one. The values of columns that are not in `ids` are
    removed. `fills` maps new column IDs to default values, which are added to rows that lack the
    column.
    """

    def __init__(self, ids: Mapping[int, int], fills: Fills) -> None:
        self._ids, self._fills = ids, fills
        # The last entry stands for all IDs that are not mapped.
        self._old_ids = np.array([*sorted(ids), 1 << 32], np.int64)
        self._new_ids = np.array([*map(ids.__getitem__, sorted(ids)), 0], np.int64)
        values = [b"" if each is None else each.format_2 for each in fills.values()]
        self._defaults = ByteStrings.of(values)
        self.memory_per_row = _CELL_BYTES * (len(ids) + len(fills)) + sum(map(len, values))
        """About how many bytes `renumber` needs for each row, besides copies of the row."""

    def renumber(self, rows: ByteStrings) -> ByteStrings:
        """Return the rows with their new column IDs; raise CorruptionError if one is malformed."""
        is_format_2 = _is_format_2(rows)
        changes = []
        if len(places := np.flatnonzero(is_format_2)):
            changes.append((places, self._format_2(rows.take(places))))
        if len(places := np.flatnonzero(~is_format_2)):
            old_rows = rows.take(places).tolist()
            changes.append((places, ByteStrings.of(list(map(self._format_1, old_rows)))))
        return replaced(rows, changes)

    def _format_2(self, rows: ByteStrings) -> ByteStrings:
        cells = _Cells.read(rows)
        at = np.searchsorted(self._old_ids, cells.ids)
        is_kept = self._old_ids[at] == cells.ids
        cells.ids = self._new_ids[at]
        if not is_kept.all():
            cells = cells.take(is_kept)
        if self._fills:
            cells = self._with_defaults(cells, len(rows))
        return cells.in_stored_order().encode(len(rows))

    def _with_defaults(self, cells: _Cells, count: int) -> _Cells:
        """Add the default values of missing columns to `cells`, the values of `count` rows."""
        ids = np.fromiter(self._fills, np.int64)
        order = np.argsort(ids)
        fills = order[np.searchsorted(ids[order], cells.ids).clip(max=len(ids) - 1)]
        is_filled = ids[fills] == cells.ids
        is_missing = np.ones((count, len(ids)), np.bool_)
        is_missing[cells.rows[is_filled], fills[is_filled]] = False
        rows, fills = is_missing.nonzero()
        is_null = np.array([each is None for each in self._fills.values()])
        values = cells.values
        return _Cells(
            np.concatenate((cells.rows, rows)),
            np.concatenate((cells.ids, ids[fills])),
            np.concatenate((cells.is_null, is_null[fills])),
            ByteStrings(
                np.concatenate((values.data, self._defaults.data)),
                np.concatenate((values.starts, self._defaults.starts[fills] + len(values.data))),
                np.concatenate((values.lengths, self._defaults.lengths[fills])),
            ),
        )

    def _format_1(self, row: bytes) -> bytes:
        out, at, seen = bytearray(), 0, set()
        while at < len(row) and row != _NULL_ROW:
            if row[at : at + 1] != _ID_FLAG:
                raise _corrupt("the row has a column value without a column ID")
            try:
                old_id, at = decode_zigzag(row, at + 1)
                end = read_datum(row, at)[1]
            except (struct.error, IndexError):
                raise _corrupt("the row is truncated") from None
            if (new_id := self._ids.get(old_id)) is not None:
                out += _ID_FLAG + encode_zigzag(new_id) + row[at:end]
                seen.add(new_id)
            at = end
        for new_id, value in self._fills.items():
            if new_id not in seen:
                stored = _NULL_ROW if value is None else value.format_1
                out += _ID_FLAG + encode_zigzag(new_id) + stored
        return bytes(out) or _NULL_ROW


def without_checksums(rows: ByteStrings) -> ByteStrings:
    """Remove TiDB's optional checksums from rows; raise CorruptionError for a truncated row."""
    places = np.flatnonzero(_is_format_2(rows) & (rows.lengths > 1))
    flags = rows.data[rows.starts[places] + 1]
    places = places[flags & _CHECKSUM != 0]
    if not len(places):
        return rows
    some = rows.take(places)
    heads = _Heads.read(some)
    lengths = heads.values_at - some.starts
    own = np.flatnonzero(heads.valued)
    last_ends = (heads.values_at - heads.end_sizes)[own]
    lengths[own] += _read_numbers(some.data, last_ends, heads.end_sizes[own])
    if (lengths > some.lengths).any():
        raise _corrupt("the row is truncated")
    data = some.data.copy()
    data[some.starts + 1] &= 0xFF ^ _CHECKSUM
    return replaced(rows, [(places, ByteStrings(data, some.starts, lengths))])


class _Heads(Struct, frozen=True):
    """The parsed headers of a batch of rows in row format 2, as arrays with one element per row.

    - `valued`, `columns`: the number of non-NULL columns, and of all columns.
    - `id_sizes`, `end_sizes`: the bytes per column ID, and per value end offset.
    - `ends_at`, `values_at`: where the value end offsets and the values start.
    """

    valued: I64
    columns: I64
    id_sizes: I64
    end_sizes: I64
    ends_at: I64
    values_at: I64

    @classmethod
    def of(cls, starts: I64 | int, valued: I64, columns: I64, is_large: Mask) -> _Heads:
        id_sizes, end_sizes = np.where(is_large, 4, 1), np.where(is_large, 4, 2)
        ends_at = starts + _HEAD + columns * id_sizes
        return cls(valued, columns, id_sizes, end_sizes, ends_at, ends_at + valued * end_sizes)

    @classmethod
    def read(cls, rows: ByteStrings) -> _Heads:
        if rows.lengths.min() < _HEAD:
            raise _corrupt("the row is truncated")
        fixed = gather(rows.data, rows.starts, _HEAD)
        _, valued, nulls = fixed.view("<u2").astype(np.int64).T
        heads = cls.of(rows.starts, valued, valued + nulls, fixed[:, 1] & _LARGE != 0)
        if (heads.values_at > rows.starts + rows.lengths).any():
            raise _corrupt("the row is truncated")
        return heads


class _Cells(Struct):
    """The column values (cells) of a batch of rows: arrays of row number, column ID and value."""

    rows: I64
    ids: I64
    is_null: Mask
    values: ByteStrings

    @classmethod
    def read(cls, stored: ByteStrings) -> _Cells:
        """List the cells of format 2 rows in stored order."""
        heads = _Heads.read(stored)
        rows = np.repeat(np.arange(len(stored)), heads.columns)
        places = _places_in_rows(rows, heads.columns)
        sizes = heads.id_sizes[rows]
        ids = _read_numbers(stored.data, stored.starts[rows] + _HEAD + places * sizes, sizes)
        is_null = places >= heads.valued[rows]
        own = np.flatnonzero(~is_null)
        owners, places = rows[own], places[own]
        sizes = heads.end_sizes[owners]
        ends = _read_numbers(stored.data, heads.ends_at[owners] + places * sizes, sizes)
        begins = np.roll(ends, 1) * (places > 0)
        if (ends > (stored.starts + stored.lengths - heads.values_at)[owners]).any():
            raise _corrupt("the row is truncated")
        if (begins > ends).any():
            raise _corrupt("the row's header has invalid value offsets")
        starts, lengths = heads.values_at[rows], np.zeros(len(rows), np.int64)
        starts[own] += begins
        lengths[own] = ends - begins
        return cls(rows, ids, is_null, ByteStrings(stored.data, starts, lengths))

    def take(self, index: I64 | Mask) -> _Cells:
        values = self.values.take(index)
        return _Cells(self.rows[index], self.ids[index], self.is_null[index], values)

    def in_stored_order(self) -> _Cells:
        """Sort the cells by row, with the NULL columns last, and then by column ID."""
        ranks = (2 * self.rows + self.is_null) << 32 | self.ids
        if (ranks[1:] > ranks[:-1]).all():
            return self
        return self.take(np.argsort(ranks, kind="stable"))

    def encode(self, count: int) -> ByteStrings:
        """Encode cells that are in stored order as `count` format 2 rows."""
        rows, values = self.rows, self.values
        columns = np.bincount(rows, minlength=count)
        valued = columns - np.bincount(rows[self.is_null], minlength=count)
        totals = np.concatenate(([0], np.cumsum(values.lengths)))
        row_totals = totals[np.concatenate(([0], np.cumsum(columns)))]
        sizes = np.diff(row_totals)
        is_large = sizes > _MOST_SMALL
        is_large[rows[self.ids > _MOST_SMALL_ID]] = True
        heads = _Heads.of(0, valued, columns, is_large)
        lengths = heads.values_at + sizes
        starts = np.cumsum(lengths) - lengths
        data = np.empty(int(lengths.sum()) + len(SLACK), np.uint8)
        fixed = np.stack((FORMAT_2 + 256 * is_large, valued, columns - valued), axis=1)
        every(data, _HEAD)[starts] = fixed.astype("<u2").view(f"V{_HEAD}")[:, 0]
        places, sizes = _places_in_rows(rows, columns), heads.id_sizes[rows]
        _put_numbers(data, starts[rows] + _HEAD + places * sizes, sizes, self.ids)
        ends, sizes = totals[1:] - row_totals[rows], heads.end_sizes[rows]
        at, own = (starts + heads.ends_at)[rows] + places * sizes, ~self.is_null
        _put_numbers(data, at[own], sizes[own], ends[own])
        _put_values(data, (starts + heads.values_at)[rows] + ends - values.lengths, values)
        return ByteStrings(data, starts, lengths)


def _is_format_2(rows: ByteStrings) -> Mask:
    is_format_2: Mask = rows.lengths > 0
    is_format_2[is_format_2] = rows.data[rows.starts[is_format_2]] == FORMAT_2
    return is_format_2


def _places_in_rows(rows: I64, columns: I64) -> I64:
    """Return each cell's position in its row, given the cells' rows and each row's cell count."""
    places: I64 = np.arange(len(rows)) - (np.cumsum(columns) - columns)[rows]
    return places


def _by_size(sizes: I64) -> Iterator[tuple[int, Mask | slice]]:
    """Yield each byte width in `sizes`, with a mask or slice of the elements that have it.

    `sizes` may have at most two distinct widths, as in row format 2's small and large variants.
    """
    if len(sizes):
        least, most = int(sizes.min()), int(sizes.max())
        for size in {least, most}:
            yield size, slice(None) if least == most else sizes == size


def _read_numbers(data: U8, at: I64, sizes: I64) -> I64:
    """Read a little-endian number of `sizes[i]` bytes at each offset `at[i]`."""
    numbers = np.empty(len(at), np.int64)
    for size, own in _by_size(sizes):
        numbers[own] = every(data, size).view(f"<u{size}")[at[own]]
    return numbers


def _put_numbers(data: U8, at: I64, sizes: I64, numbers: I64) -> None:
    for size, own in _by_size(sizes):
        every(data, size).view(f"<u{size}")[at[own]] = numbers[own]


def _put_values(data: U8, at: I64, values: ByteStrings) -> None:
    """Copy each of `values` into `data` at its offset in `at`.

    Values that are adjacent in both the source and the destination are copied together.
    """
    if len(at):
        lengths = values.lengths[:-1]
        is_apart = (np.diff(at) != lengths) | (np.diff(values.starts) != lengths)
        firsts = np.concatenate(([0], np.flatnonzero(is_apart) + 1))
        runs = ByteStrings(
            values.data, values.starts[firsts], np.add.reduceat(values.lengths, firsts)
        )
        put(data, at[firsts], runs)


def _corrupt(defect: str) -> CorruptionError:
    return CorruptionError(f"a table row in the backup is corrupt: {defect}")
