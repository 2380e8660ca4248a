"""Encode batches of generated values as TiDB stores them in rows and indexes.

    row, format 2   80 00 | number of columns (2, LE) | 00 00 | column IDs | end offsets | values
    key             for each column, a type flag and a value that sorts bytewise

Only the values of the generated tables are supported: no NULL, no negative number, no text with
trailing spaces, and no row above 64 KiB. Source: TiDB's rowcodec and codec packages.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec import Struct

from bkctl.codec import string_assembly
from bkctl.codec.strings import I64, U8, ByteStrings

_BYTES_FLAG, _INT_FLAG, _UINT_FLAG = b"\x01", b"\x03", b"\x04"
# The bytes that the integer part of a DECIMAL(precision, 2) takes, by precision.
_INTEGER_BYTES = {10: 4, 12: 5}
_MAX_DIGITS = 12


class Integers(Struct, frozen=True):
    """The values of an INT or BIGINT column."""

    numbers: I64

    def in_row(self) -> ByteStrings:
        sizes = 1 << np.searchsorted([1 << 7, 1 << 15, 1 << 31], self.numbers, "right")
        return ByteStrings.of_rows(as_bytes(self.numbers, "<i8"), sizes)

    def in_key(self) -> ByteStrings:
        return concatenated(_INT_FLAG, sortable(self.numbers))

    def sort_key(self) -> npt.NDArray[Any]:
        return self.numbers


class Texts(Struct, frozen=True):
    """The values of a CHAR, VARCHAR or TEXT column with the collation utf8mb4_bin."""

    strings: ByteStrings

    def in_row(self) -> ByteStrings:
        return self.strings

    def in_key(self) -> ByteStrings:
        return concatenated(_BYTES_FLAG, memcomparable(self.strings))

    def sort_key(self) -> npt.NDArray[Any]:
        return self.strings.scalars()


class DatetimeValues(Struct, frozen=True):
    """The values of a DATETIME column, as seconds since 1970."""

    seconds: I64

    def in_row(self) -> ByteStrings:
        return concatenated(as_bytes(self._packed(), "<i8"))

    def in_key(self) -> ByteStrings:
        return concatenated(_UINT_FLAG, as_bytes(self._packed(), ">i8"))

    def sort_key(self) -> npt.NDArray[Any]:
        return self.seconds

    def _packed(self) -> I64:
        days, second = np.divmod(self.seconds, 86400)
        dates = days.astype("datetime64[D]")
        months = dates.astype("datetime64[M]")
        year, month = np.divmod(months.astype(np.int64), 12)
        date = ((year + 1970) * 13 + month + 1) << 5 | (dates - months).astype(np.int64) + 1
        time = second // 3600 << 12 | second // 60 % 60 << 6 | second % 60
        packed: I64 = (date << 17 | time) << 24
        return packed


class Amounts(Struct, frozen=True):
    """The values of a DECIMAL(precision, 2) column, in cents. They cannot be part of a key."""

    cents: I64
    precision: int

    def in_row(self) -> ByteStrings:
        units, cents = np.divmod(self.cents, 100)
        digits = as_bytes(units << 8 | cents, ">i8")[:, -1 - _INTEGER_BYTES[self.precision] :]
        digits[:, 0] |= 0x80
        return concatenated(bytes([self.precision, 2]), digits)


KeyValues = Integers | Texts | DatetimeValues
Values = KeyValues | Amounts


def rows(columns: Mapping[int, Values]) -> ByteStrings:
    """Encode rows in TiDB's row format 2. `columns` maps column IDs to the rows' values."""
    ids = sorted(columns)
    values = [columns[column_id].in_row() for column_id in ids]
    ends = np.cumsum(np.stack([each.lengths for each in values], axis=1), axis=1)
    head = struct.pack("<BBHH", 0x80, 0, len(ids), 0) + bytes(ids)
    return concatenated(head, as_bytes(ends, "<u2"), *values)


def memcomparable(strings: ByteStrings) -> ByteStrings:
    """Return the memcomparable encoding of each string."""
    padded, groups = strings.padded(), strings.lengths // 8 + 1
    count, most = len(strings), int(groups.max())
    encoded = np.zeros((count, most, 9), np.uint8)
    for group in range(most):
        part = padded[:, 8 * group : 8 * group + 8]
        encoded[:, group, : part.shape[1]] = part
    encoded[:, :, 8] = 0xFF
    encoded[np.arange(count), groups - 1, 8] = 0xFF - 8 + strings.lengths % 8
    return ByteStrings.of_rows(encoded.reshape(count, -1), groups * 9)


def decimal_text(numbers: I64, min_digits: int = 1) -> ByteStrings:
    """Return the decimal digits of each number, with leading zeros up to `min_digits`."""
    powers = 10 ** np.arange(_MAX_DIGITS)
    digits = (numbers[:, None] // powers[::-1] % 10 + ord("0")).astype(np.uint8)
    lengths = np.maximum(np.searchsorted(powers, numbers, "right"), min_digits)
    ends = np.arange(1, len(numbers) + 1) * _MAX_DIGITS
    return ByteStrings(digits.ravel(), ends - lengths, lengths)


def sortable(numbers: I64) -> U8:
    """Return integers as matrix rows of eight bytes that sort like the numbers."""
    encoded = as_bytes(numbers, ">i8")
    encoded[:, 0] ^= 0x80
    return encoded


def as_bytes(numbers: npt.NDArray[Any], dtype: str) -> U8:
    """Convert numbers to `dtype`, and return the bytes of each element or row as a matrix row."""
    return numbers.astype(dtype).view(np.uint8).reshape(len(numbers), -1)


def concatenated(*parts: ByteStrings | U8 | bytes) -> ByteStrings:
    """Build byte strings by concatenating `parts`.

    A part is a batch of strings, a matrix with one string per row, or `bytes` that all share.
    """
    count = next(len(part) for part in parts if not isinstance(part, bytes))
    return string_assembly.concatenated(*(_as_strings(part, count) for part in parts))


def _as_strings(part: ByteStrings | U8 | bytes, count: int) -> ByteStrings:
    if isinstance(part, bytes):
        return ByteStrings.of([part]).take(np.zeros(count, np.int64))
    if isinstance(part, ByteStrings):
        return part
    return ByteStrings.of_rows(np.ascontiguousarray(part), np.full(count, part.shape[1], np.int64))
