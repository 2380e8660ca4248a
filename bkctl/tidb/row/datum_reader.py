"""Decodes TiDB's datums (column values that start with a type flag) from many rows at once.

Values that row format 2 encodes differently are converted and appended to the rows' buffer.
"""

from __future__ import annotations

from functools import cached_property

import numpy as np

from bkctl.codec.strings import I64, U8, U64, ByteStrings, gather
from bkctl.errors import CorruptionError
from bkctl.tidb.row.cells import SLACK, DamagedRowError
from bkctl.tidb.row.datums import decimal_size, read_datum

NULL, SIGNED = 0, 8
"""The datum flags that row format 1 also uses for an empty row and for column IDs."""

_SORTED_TEXT, _TEXT, _SORTED_SIGNED, _SORTED_UNSIGNED, _REAL, _DECIMAL, _TIME = range(1, 8)
_UNSIGNED = 9
_SIZE, _GROUP, _LEAST_MARK, _FULL_GROUP_MARK = 8, 9, 0xF7, 0xFF
_MOST_BYTES, _PART = 10, 0x7F
_SIZES = np.array([decimal_size(digits, 0) for digits in range(256)])

Found = tuple[I64, I64, I64]
"""The start offsets of values in `data`, their lengths (-1: NULL), and their ends in the rows."""


class DatumReader:
    """Reads TiDB datums (column values that start with a type flag) from a batch of rows.

    In each method, `places` has the indexes of the rows to read, and `at` the offset for each row.
    """

    def __init__(self, rows: ByteStrings) -> None:
        self._rows, self.ends = rows, rows.starts + rows.lengths
        self._data = np.concatenate((rows.data, np.zeros(SLACK, np.uint8)))
        self._buffers, self._size = [self._data], len(self._data)

    @cached_property
    def data(self) -> U8:
        """The bytes of all column values read so far; `read` returns offsets into this array.

        The array is built once, on first access, so finish all calls to `read` before using it.
        """
        return np.concatenate((*self._buffers, np.zeros(SLACK, np.uint8)))

    def read(self, places: I64, at: I64) -> Found:
        """Read the next column value from each of several rows.

        `places` has the indexes of the rows in the batch, and `at` has the current read offset of
        each row. Return three arrays with one element per row: the value's offset in `self.data`,
        its length (-1 for NULL), and the read offset of the row's next value.
        """
        self.check(places, at + 1)
        flags = self._data[at]
        if (flags == flags[0]).all():
            starts, sizes, ends = self._read_with_flag(int(flags[0]), places, at + 1)
        else:
            starts, sizes, ends = np.empty_like(at), np.empty_like(at), np.empty_like(at)
            for flag in np.unique(flags).tolist():
                own = np.flatnonzero(flags == flag)
                found = self._read_with_flag(flag, places[own], at[own] + 1)
                starts[own], sizes[own], ends[own] = found
        self.check(places, ends)
        return starts, sizes, ends

    def varints(self, places: I64, at: I64) -> tuple[U64, I64]:
        """Read one unsigned varint from each of several rows; return the numbers and end offsets.

        `places` has the indexes of these rows, and `at` has the offset at which to read in each.
        """
        self.check(places, at + 1)
        first = self._data[at]
        if (first <= _PART).all():
            return first.astype(np.uint64), at + 1
        read = gather(self._data, at, _MOST_BYTES)
        is_last = read <= _PART
        if (is_endless := ~is_last.any(axis=1)).any():
            row = int(places[is_endless.argmax()])
            raise DamagedRowError(row, "an integer stored in the row is longer than 64 bits")
        sizes = is_last.argmax(axis=1) + 1
        numbers = np.zeros(len(at), np.uint64)
        for place in range(int(sizes.max())):
            part = (read[:, place] & _PART).astype(np.uint64) << np.uint64(7 * place)
            numbers |= np.where(place < sizes, part, 0)
        self.check(places, at + sizes)
        return numbers, at + sizes

    def check(self, places: I64, ends: I64) -> None:
        """Raise DamagedRowError if a read would run past the end of a row.

        `places` has the indexes of the rows being read, and `ends` has the offset at which each
        read ends.
        """
        if (is_over := ends > self.ends[places]).any():
            raise DamagedRowError(int(places[is_over.argmax()]), "the row is truncated")

    def _read_with_flag(self, flag: int, places: I64, at: I64) -> Found:
        """Read one column value with the type flag `flag` from each of several rows.

        `places` has the indexes of these rows, and `at` has the offsets just after their type
        flags. Return the values' offsets in `self.data`, their lengths, and their end offsets in
        the rows.
        """
        if flag == NULL:
            return at, np.full_like(at, -1), at
        if flag == _TEXT:
            numbers, begins = self.varints(places, at)
            sizes = np.minimum(numbers >> 1, len(self._data)).astype(np.int64)
            return begins, sizes, begins + sizes
        if flag == _SORTED_TEXT:
            return self._sorted_texts(places, at)
        if flag in (SIGNED, _UNSIGNED):
            numbers, ends = self.varints(places, at)
            numbers = from_zigzag(numbers).view(np.uint64) if flag == SIGNED else numbers
            return (*self._add(numbers.astype("<u8").view(np.uint8), np.full_like(at, _SIZE)), ends)
        self.check(places, at + 2)
        if flag == _DECIMAL:
            scale = self._data[at + 1].astype(np.int64)
            sizes = 2 + _SIZES[self._data[at] - scale] + _SIZES[scale]
            return at, sizes, at + sizes
        if flag == _REAL:
            return at, np.full_like(at, _SIZE), at + _SIZE
        if flag in (_SORTED_SIGNED, _SORTED_UNSIGNED, _TIME):
            self.check(places, at + _SIZE)
            stored = gather(self._data, at, _SIZE)[:, ::-1].copy()
            stored[:, -1] ^= 0 if flag == _SORTED_UNSIGNED else 0x80
            return (*self._add(stored.ravel(), np.full_like(at, _SIZE)), at + _SIZE)
        return self._one_by_one(places, at)

    def _sorted_texts(self, places: I64, at: I64) -> Found:
        """Decode one memcomparable string from each of the rows with the indexes `places`.

        `at` has the offset of each string. Return the decoded strings' offsets in `self.data`,
        their lengths, and their end offsets in the rows.
        """
        groups, rows = np.zeros_like(at), np.arange(len(at))
        while len(rows):
            groups[rows] += 1
            ends = at[rows] + groups[rows] * _GROUP
            self.check(places[rows], ends)
            marks = self._data[ends - 1]
            if (is_wrong := marks < _LEAST_MARK).any():
                raise DamagedRowError(
                    int(places[rows[is_wrong.argmax()]]),
                    "a string value in the row or its key is not validly encoded",
                )
            rows = rows[marks == _FULL_GROUP_MARK]
        firsts = np.cumsum(groups) - groups
        decoded = np.empty((int(groups.sum()), _SIZE), np.uint8)
        for group in range(int(groups.max())):
            rows = np.flatnonzero(groups > group)
            decoded[firsts[rows] + group] = gather(self._data, at[rows] + group * _GROUP, _SIZE)
        ends = at + groups * _GROUP
        starts, _ = self._add(decoded.ravel(), groups * _SIZE)
        return starts, groups * _SIZE + self._data[ends - 1] - _FULL_GROUP_MARK, ends

    def _one_by_one(self, places: I64, at: I64) -> Found:
        """Decode column values row by row, for the types that cannot be decoded as a batch."""
        values, ends = [], []
        for place, begin in zip(places.tolist(), (at - 1).tolist(), strict=True):
            start = int(self._rows.starts[place])
            try:
                value, end = read_datum(self._rows[place], begin - start)
            except CorruptionError as e:
                raise DamagedRowError(place, str(e)) from None
            values.append(value or b"")
            ends.append(start + end)
        sizes = np.array([len(value) for value in values])
        return (*self._add(np.frombuffer(b"".join(values), np.uint8), sizes), np.array(ends))

    def _add(self, converted: U8, sizes: I64) -> tuple[I64, I64]:
        """Append re-encoded column values to `self.data`; return their offsets and lengths there.

        `converted` has the values back to back, and `sizes` has the length of each.
        """
        starts = self._size + np.cumsum(sizes) - sizes
        self._buffers.append(converted)
        self._size += len(converted)
        return starts, sizes


def from_zigzag(numbers: U64) -> I64:
    """Convert zigzag-encoded integers, whose lowest bit is the sign, to signed integers."""
    return (numbers >> 1).view(np.int64) ^ -(numbers & 1).view(np.int64)
