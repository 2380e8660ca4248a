"""Decodes the values of a column in batches: as numbers, as dates and times, or as SQL text.

    integers         1, 2, 4 or 8 bytes, LE; also ENUM, SET (one bit per member) and BIT
    REAL             8 sortable bytes
    DECIMAL          precision, scale, then nine digits in four bytes, the rest in fewer
    DATE, DATETIME   (year * 13 + month) << 5 | day, << 17 | hour << 12 | minute << 6 | second,
    and TIMESTAMP    << 24 | microseconds; TIMESTAMP in UTC
    TIME             nanoseconds
    strings          unchanged; vectors: their length (4), then that many 4-byte floats

The result for an empty cell is undefined. Source: TiDB's types, codec and server packages.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from msgspec import Struct

from bkctl.codec.strings import I64, U8, U64, ByteStrings, gather, put
from bkctl.errors import CorruptionError
from bkctl.tidb.row.datums import decimal_size
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.table_info import UNSIGNED, Column
from bkctl.tidb.values.datetime_text import moment_lines
from bkctl.tidb.values.decimal_text import decimal_lines
from bkctl.tidb.values.float_text import Reals, plain_texts, sql_texts
from bkctl.tidb.values.int_text import digits, integer_texts, with_signs
from bkctl.tidb.values.json_column import json_texts
from bkctl.tidb.values.json_text import json_text
from bkctl.user_data import private

TINY, SHORT, LONG, FLOAT, DOUBLE, TIMESTAMP, LONGLONG, INT24 = 1, 2, 3, 4, 5, 7, 8, 9
DATE, TIME, DATETIME, YEAR, BIT = 10, 11, 12, 13, 16
VECTOR, JSON, DECIMAL, ENUM, SET = 225, 245, 246, 247, 248

INTEGER_BITS = {TINY: 8, SHORT: 16, INT24: 24, LONG: 32, LONGLONG: 64}
INTEGER_TYPES = frozenset(INTEGER_BITS)
REALS = frozenset({FLOAT, DOUBLE})
MOMENTS = frozenset({DATE, DATETIME, TIMESTAMP})
TEXTS = frozenset({15, 249, 250, 251, 252, 253, 254})
"""The string and blob types, whose bytes are stored unchanged."""

NUMBERS = INTEGER_TYPES | REALS | {DECIMAL, YEAR}
"""The types whose values are written without quotes."""

_FEW = 1 << 12
_VECTOR_BYTES = 64 << 10
"""The size of the vectors that are formatted together, so that the arrays stay in the CPU cache."""
_MICROSECOND = 1000


class Moments(Struct, frozen=True):
    """A batch of date and time values, split into year, month, day and so on.

    Any field may be zero, as in 0000-00-00.
    """

    year: I64
    month: I64
    day: I64
    second: I64
    """Seconds since midnight."""
    micros: I64

    @property
    def is_real(self) -> npt.NDArray[np.bool_]:
        """A boolean array that marks the values that are valid calendar dates."""
        year, month, day = self.year, self.month, self.day
        is_leap = (year % 4 == 0) & ((year % 100 != 0) | (year % 400 == 0))
        longest = _MONTHS[np.minimum(month, 13)] + (is_leap & (month == 2))
        real: npt.NDArray[np.bool_] = (year > 0) & (day > 0) & (day <= longest)
        return real

    @property
    def days(self) -> I64:
        """The number of days since 1970-01-01; meaningful only for valid dates."""
        # Start years in March, so that the leap day is the last day of a year.
        year = self.year - (self.month <= 2)
        month = (self.month + 9) % 12
        of_year = (153 * month + 2) // 5 + self.day - 1
        days: I64 = 365 * year + year // 4 - year // 100 + year // 400 + of_year - 719468
        return days


_MONTHS = np.array([0, 31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31, 0], np.int64)


def decode_integers(column: Column, values: ByteStrings) -> I64 | U64:
    """Decode an integer column as signed or unsigned, according to its type.

    Out-of-range values, which a change of the column's type can leave, are returned as SQL shows
    them.
    """
    is_unsigned = bool(column.type.flags & UNSIGNED) and column.type.kind != YEAR
    if not is_unsigned:
        return signed(values)
    numbers = unsigned(values)
    return numbers if column.type.kind == LONGLONG else numbers.view(np.int64)


def signed(values: ByteStrings) -> I64:
    """Decode little-endian signed integers of up to 8 bytes."""
    numbers: I64 = _shifted(values).view(np.int64) >> _unused(values).astype(np.int64)
    return numbers


def unsigned(values: ByteStrings) -> U64:
    """Decode little-endian unsigned integers of up to 8 bytes."""
    numbers: U64 = _shifted(values) >> _unused(values)
    return numbers


def _shifted(values: ByteStrings) -> U64:
    """Read little-endian integers of up to 8 bytes, each shifted left to the top of a 64-bit word.

    For example, the single byte 0x85 gives 0x8500000000000000. Shifting a word back to the right
    gives the integer, with sign extension if the word is treated as signed.
    """
    if (is_long := values.lengths > 8).any():
        raise DamagedRowError(int(is_long.argmax()), "an integer value is longer than 8 bytes")
    read = gather(values.data, values.starts, 8).view("<u8").ravel()
    read[values.lengths == 0] = 0
    shifted: U64 = read << _unused(values)
    return shifted


def _unused(values: ByteStrings) -> U64:
    # Treat an empty value as one byte, because a shift by 64 bits is undefined.
    unused: U64 = (64 - 8 * np.maximum(values.lengths, 1)).astype(np.uint64)
    return unused


def reals(values: ByteStrings) -> npt.NDArray[np.float64]:
    """Decode FLOAT or DOUBLE values; TiDB stores both as 8-byte doubles."""
    has_value = values.lengths > 0
    if (is_other := has_value & (values.lengths != 8)).any():
        raise DamagedRowError(int(is_other.argmax()), "a floating-point value is not 8 bytes long")
    bits = gather(values.data, values.starts, 8).view(">u8").ravel().astype(np.uint64)
    is_positive = bits >> np.uint64(63) == 1
    bits = np.where(is_positive, bits ^ np.uint64(1 << 63), ~bits)
    return np.where(has_value, bits.view(np.float64), 0.0)


def moments(values: ByteStrings) -> Moments:
    """Decode packed DATE, DATETIME or TIMESTAMP values into their fields."""
    packed = unsigned(values).view(np.int64)
    date, time = packed >> 41, packed >> 24 & 0x1FFFF
    second = (time >> 12) * 3600 + (time >> 6 & 63) * 60 + (time & 63)
    months = date >> 5
    return Moments(months // 13, months % 13, date & 31, second, packed & 0xFFFFFF)


def texts(column: Column, values: ByteStrings) -> ByteStrings:
    """Format a column's values as a SELECT returns them: as text, or as bytes for binary types.

    Raise DamagedRowError for a corrupt value, and CorruptionError for an unknown column type.
    """
    kind = column.type
    if kind.kind in INTEGER_TYPES:
        return integer_texts(decode_integers(column, values))
    if kind.kind == YEAR:
        return _lines(digits(signed(values), 4), 4)
    if kind.kind in REALS:
        return real_texts(reals(values), is_single=kind.kind == FLOAT)
    if kind.kind == DECIMAL:
        return decimal_texts(values)
    if kind.kind in MOMENTS:
        return _packed_texts(column, unsigned(values))
    if kind.kind == TIME:
        return _time_texts(signed(values), max(kind.decimals, 0))
    if kind.kind == ENUM:
        names = [b"", *(each.encode() for each in kind.elements or ())]
        numbers = unsigned(values)
        return ByteStrings.of(names).take(
            np.where(numbers < len(names), numbers, 0).astype(np.int64)
        )
    if kind.kind == SET:
        return _set_texts(unsigned(values), [each.encode() for each in kind.elements or ()])
    if kind.kind == BIT:
        width = (max(kind.length, 1) + 7) // 8
        return _lines(
            unsigned(values).astype(">u8").view(np.uint8).reshape(-1, 8)[:, 8 - width :], width
        )
    if kind.kind == JSON:
        return _json_texts(values)
    if kind.kind == VECTOR:
        return _vector_texts(values)
    if kind.kind in TEXTS:
        return values
    raise CorruptionError(
        f"column {private(ascii(column.name.text))} has the unknown type {kind.kind}, so bkctl "
        "cannot decode its values"
    )


def real_texts(numbers: Reals, *, is_single: bool, is_short: bool = True) -> ByteStrings:
    """Format floats as the shortest text that parses back to the same value.

    The values are FLOAT if `is_single` is set, and DOUBLE otherwise. With `is_short`, FLOAT values
    that need an exponent are rounded to six digits, as MySQL displays them.
    """
    with np.errstate(over="ignore"):
        numbers = numbers.astype(np.float32 if is_single else np.float64)
    return sql_texts(numbers, is_rounded=is_single and is_short)


def decimal_texts(values: ByteStrings) -> ByteStrings:
    """Format DECIMAL values as text, keeping all digits after the decimal point."""
    has_value = values.lengths > 0
    if not has_value.any():
        return values
    if (is_short := has_value & (values.lengths < 3)).any():
        raise DamagedRowError(int(is_short.argmax()), "a DECIMAL value is truncated")
    shapes = gather(values.data, values.starts, 2).view("<u2").ravel()
    shapes[~has_value] = shapes[has_value.argmax()]
    if (shapes == shapes[0]).all():
        return _format_decimals(values, int(shapes[0]), np.arange(len(values)))
    places = [np.flatnonzero(shapes == shape) for shape in np.unique(shapes)]
    found = [_format_decimals(values.take(rows), int(shapes[rows[0]]), rows) for rows in places]
    order = np.empty(len(values), np.int64)
    order[np.concatenate(places)] = np.arange(len(values))
    return ByteStrings.joined(found).take(order)


def _format_decimals(values: ByteStrings, shape: int, rows: I64) -> ByteStrings:
    """Format DECIMAL values that share one precision and scale as text.

    `shape` is `scale << 8 | precision`. `rows` has the values' row indexes, which are used to
    report a corrupt value.
    """
    precision, scale = shape & 0xFF, shape >> 8
    size = 2 + decimal_size(precision, scale) if scale <= precision else 0
    if (is_other := (values.lengths > 0) & (values.lengths != size)).any():
        raise DamagedRowError(
            int(rows[is_other.argmax()]),
            "a DECIMAL value has the wrong length for its precision and scale",
        )
    starts = np.where(values.lengths > 0, values.starts + 2, 0)
    return decimal_lines(gather(values.data, starts, size - 2), precision - scale, scale)


def moment_texts(column: Column, found: Moments) -> ByteStrings:
    """Format dates and times as text, with the column's number of fractional digits."""
    hour, second = np.divmod(found.second, 3600)
    minute, second = np.divmod(second, 60)
    date = (found.year * 13 + found.month) << 5 | found.day
    time = hour << 12 | minute << 6 | second
    packed = (date << 17 | time) << 24 | found.micros
    return _packed_texts(column, packed.view(np.uint64))


def _packed_texts(column: Column, packed: U64) -> ByteStrings:
    if column.type.kind == DATE:
        return _lines(moment_lines(packed, has_fraction=False), 10)
    places = max(column.type.decimals, 0)
    return _lines(moment_lines(packed, has_fraction=places > 0), 20 + places if places else 19)


def _time_texts(nanoseconds: I64, places: int) -> ByteStrings:
    """Format TIME values as `[-]HH:MM:SS`, with at least two hour digits and `places` decimals."""
    second, micros = np.divmod(np.abs(nanoseconds) // _MICROSECOND, 10**6)
    minute, second = np.divmod(second, 60)
    hour, minute = np.divmod(minute, 60)
    if (is_long := hour > 999).any():
        raise DamagedRowError(int(is_long.argmax()), "a TIME value has more than 999 hours")
    formatted = np.full((len(hour), 11 + places), ord(":"), np.uint8)
    formatted[:, 1:4] = digits(hour, 3)
    formatted[:, 5:7] = digits(minute, 2)
    formatted[:, 8:10] = digits(second, 2)
    if places:
        formatted[:, 10] = ord(".")
        formatted[:, 11:] = digits(micros, 6)[:, :places]
    firsts = np.where(hour > 99, 1, 2)
    return with_signs(formatted, firsts, formatted.shape[1] - (places == 0), nanoseconds < 0)


def _set_texts(numbers: U64, names: Sequence[bytes]) -> ByteStrings:
    if (is_more := numbers > (1 << len(names)) - 1).any():
        row = int(is_more.argmax())
        raise DamagedRowError(
            row, f"a SET value has members that its column does not define: bits {numbers[row]:b}"
        )
    found, places = _distinct(numbers)
    formatted = [
        b",".join(name for bit, name in enumerate(names) if number >> bit & 1)
        for number in found.tolist()
    ]
    return ByteStrings.of(formatted).take(places)


def _distinct(numbers: U64) -> tuple[U64 | I64, I64]:
    """Return the distinct numbers, and the index of each input number among them."""
    if int(numbers.max(initial=0)) >= _FEW:
        found, places = np.unique(numbers, return_inverse=True)
        return found, places.ravel()
    is_present = np.zeros(_FEW, np.bool_)
    is_present[numbers] = True
    return np.flatnonzero(is_present), (np.cumsum(is_present) - 1)[numbers]


def _vector_texts(values: ByteStrings) -> ByteStrings:
    """Format vectors as comma-separated numbers in square brackets."""
    has_value = values.lengths > 0
    counts = gather(values.data, values.starts, 4).view("<u4").ravel().astype(np.int64)
    if (is_other := has_value & (values.lengths != 4 + 4 * counts)).any():
        raise DamagedRowError(
            int(is_other.argmax()),
            "a VECTOR value has the wrong length for its number of dimensions",
        )
    own = ByteStrings(values.data, values.starts + 4 * has_value, values.lengths - 4 * has_value)
    step = _VECTOR_BYTES // int(own.lengths.max(initial=1) + 1) + 1
    pieces = [_bracketed(own.slice(first, first + step)) for first in range(0, len(own), step)]
    return ByteStrings.joined(pieces) if pieces else values


def _bracketed(own: ByteStrings) -> ByteStrings:
    """Format strings of 4-byte floats as vectors."""
    formatted = plain_texts(own.side_by_side().view("<f4"))
    # A comma or ] follows each number, and [ starts each vector; an empty vector is [].
    sums = np.concatenate(([0], np.cumsum(formatted.lengths + 1)))
    ends = np.cumsum(own.lengths // 4)
    sizes = 1 + np.maximum(np.diff(sums[ends], prepend=0), 1)
    starts = np.cumsum(sizes) - sizes
    text = np.full(int(sizes.sum()), ord(","), np.uint8)
    before = np.repeat(starts + 1 - sums[ends - own.lengths // 4], own.lengths // 4)
    put(text, sums[:-1] + before, formatted)
    text[starts], text[starts + sizes - 1] = ord("["), ord("]")
    return ByteStrings(text, starts, sizes)


def _json_texts(values: ByteStrings) -> ByteStrings:
    found, others = json_texts(values), []
    for row, stored in zip(found.left.tolist(), values.take(found.left).tolist(), strict=True):
        try:
            others.append(json_text(stored).encode())
        except CorruptionError as e:
            raise DamagedRowError(row, str(e)) from None
    return found.completed(others)


def _lines(rows: U8, width: int) -> ByteStrings:
    """Convert a byte matrix with one line of text per row to strings of the first `width` bytes."""
    count, stride = rows.shape
    starts, lengths = np.arange(count) * stride, np.full(count, width, np.int64)
    return ByteStrings(rows.ravel(), starts, lengths, width, stride=stride)
