"""Converts arbitrary key bytes to the nearest value of a key column, for SQL conditions.

The end of a key range need not be a key: an SST file's index has shortened keys, and an exclusive
end has a byte appended. Such bytes are therefore not decoded, but compared with encoded values.
`bkctl.tidb.row.datums` describes the encodings. Source: TiDB's codec and collate packages.
"""

from __future__ import annotations

import datetime
import itertools
import struct
import sys
from collections.abc import Callable

from msgspec import Struct

from bkctl.codec.memcomparable import encode, first_key_from
from bkctl.tidb.row.datums import decimal_size
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import NOT_NULL, PRIMARY, UNSIGNED, Column
from bkctl.tidb.values import decode_column as kinds

_TEXT, _SIGNED, _UNSIGNED, _REAL, _DECIMAL, _TIME = b"\1", b"\3", b"\4", b"\5", b"\6", b"\7"
_SIGN_BIT, _ALL_BITS = 1 << 63, (1 << 64) - 1
_MICROS, _DAY = 10**6, 86400 * 10**6
_MAX_TIME = (839 * 3600 - 1) * _MICROS
_UTF8_BINARY = frozenset({"utf8mb4_bin", "utf8_bin", "utf8mb4_0900_bin"})
_BYTE_BINARY = frozenset({"ascii_bin", "latin1_bin"})


class Value(Struct, frozen=True):
    """A value of a key column: the SQL `expression` to compare, its `literal`, and its encoding."""

    expression: str
    literal: str
    encoded: bytes


class ValuePosition(Struct, frozen=True):
    """The place where a key range's bound falls among the sorted, encoded values of a column.

    - `above`: the least value whose encoding is a prefix of the bound or sorts after it, or None.
    - `is_least`: whether no value sorts before `above`.
    - `is_exact`: if False, the bound is only known to lie between the values `below` and `above`,
      because SQL cannot express the values in between. Either is then None if it is unknown.
    """

    above: Value | None
    is_least: bool = False
    is_exact: bool = True
    below: Value | None = None


UNKNOWN = ValuePosition(None, is_exact=False)


class KeyColumn(Struct, frozen=True):
    """A column of a row key or index key, with its name and its datum type flag.

    `locate` finds where arbitrary key bytes fall among the column's sorted values.
    """

    name: str
    flag: bytes
    locate: Callable[[bytes], ValuePosition]
    is_nullable: bool = False


OPAQUE = KeyColumn("", b"", lambda _: UNKNOWN)
"""A part of a key that no SQL expression corresponds to."""


def key_column(column: Column, prefix_length: int = -1) -> KeyColumn:
    """Return how a column is stored in a clustered primary key or in an index."""
    if column.hidden:
        return OPAQUE
    name, kind = quoted(column.name.text), column.type.kind
    if kind in kinds.INTEGER_TYPES:
        flag = _UNSIGNED if column.has(UNSIGNED) else _SIGNED
        locate = _integers(name, flag, kinds.INTEGER_BITS[kind], is_unsigned=column.has(UNSIGNED))
    elif kind in (kinds.ENUM, kinds.SET, kinds.BIT):
        flag, locate = _UNSIGNED, _integers(f"{name} + 0", _UNSIGNED, 64, is_unsigned=True)
    elif kind == kinds.YEAR:
        flag, locate = _SIGNED, _integers(f"{name} + 0", _SIGNED, 16, is_unsigned=False)
    elif kind in kinds.TEXTS:
        flag, locate = _TEXT, _texts(column, prefix_length)
    elif kind in kinds.MOMENTS:
        flag, locate = _UNSIGNED, _moments(column)
    elif kind == kinds.TIME:
        flag, locate = _TIME, _times(column)
    elif kind == kinds.DECIMAL and 0 <= column.type.decimals <= column.type.length <= 65:
        flag, locate = _DECIMAL, _decimals(name, column.type.length, column.type.decimals)
    elif kind in kinds.REALS:
        flag, locate = _REAL, _reals(name, is_single=kind == kinds.FLOAT)
    else:
        return OPAQUE
    return KeyColumn(name, flag, locate, not column.has(NOT_NULL | PRIMARY))


def integer_handle(column: Column | None, *, in_index: bool) -> KeyColumn:
    """Return how an integer primary key, or `_tidb_rowid` for None, is stored in a key.

    TiDB stores an unsigned handle as if it were signed. For a row key, the caller must therefore
    flip the first bit of an unsigned column's bytes.
    """
    name = "_tidb_rowid" if column is None else quoted(column.name.text)
    bits = 64 if column is None else kinds.INTEGER_BITS.get(column.type.kind, 64)
    is_unsigned = column is not None and column.has(UNSIGNED)
    if not in_index:
        return KeyColumn(name, b"", _integers(name, b"", bits, is_unsigned=is_unsigned))
    if is_unsigned:
        name, bits = f"CAST({name} AS SIGNED)" if bits == 64 else name, 64
    return KeyColumn(name, _SIGNED, _integers(name, _SIGNED, bits, is_unsigned=False))


def _search(value_at: Callable[[int], Value], first: int, last: int, data: bytes) -> int:
    """Return the first `n` in `[first, last]` for which `value_at(n)` encodes to at least `data`.

    The values must ascend, for a binary search. A value that is a prefix of `data` counts as equal.
    Return `last + 1` if there is no such `n`.
    """
    while first <= last:
        middle = (first + last) // 2
        encoded = value_at(middle).encoded
        if encoded < data[: len(encoded)]:
            first = middle + 1
        else:
            last = middle - 1
    return first


def _ordered(
    value_at: Callable[[int], Value], first: int, last: int
) -> Callable[[bytes], ValuePosition]:
    """Return a function that locates key bytes among sorted values numbered `first` to `last`."""

    def locate(data: bytes) -> ValuePosition:
        number = _search(value_at, first, last, data)
        return ValuePosition(value_at(number) if number <= last else None, number == first)

    return locate


def _integers(
    name: str, flag: bytes, bits: int, *, is_unsigned: bool
) -> Callable[[bytes], ValuePosition]:
    first, offset = (0, 0) if is_unsigned else (-(1 << bits - 1), _SIGN_BIT)

    def value_at(number: int) -> Value:
        return Value(name, str(number), flag + (number + offset).to_bytes(8, "big"))

    return _ordered(value_at, first, first + (1 << bits) - 1)


def _reals(name: str, *, is_single: bool) -> Callable[[bytes], ValuePosition]:
    form, size, largest = (">f", 4, 3.4028234e38) if is_single else (">d", 8, sys.float_info.max)

    def value_at(number: int) -> Value:
        (real,) = struct.unpack(form, abs(number).to_bytes(size, "big"))
        bits = int.from_bytes(struct.pack(">d", real), "big") | _SIGN_BIT
        bits = bits if number >= 0 else bits ^ _ALL_BITS
        text = repr(real if number >= 0 else -real)
        # Without an exponent, the literal would be a DECIMAL.
        return Value(name, text if "e" in text else f"{text}e0", _REAL + bits.to_bytes(8, "big"))

    last = int.from_bytes(struct.pack(form, largest), "big")
    return _ordered(value_at, -last, last)


def _decimals(name: str, precision: int, scale: int) -> Callable[[bytes], ValuePosition]:
    head, whole = _DECIMAL + bytes([precision, scale]), precision - scale
    groups = [each for each in (whole % 9, *[9] * (whole // 9 + scale // 9), scale % 9) if each]

    def value_at(number: int) -> Value:
        digits, stored = f"{abs(number):0{precision}}", bytearray()
        for count, end in zip(groups, itertools.accumulate(groups), strict=True):
            stored += int(digits[end - count : end]).to_bytes(decimal_size(count, 0), "big")
        stored[0] ^= 0x80
        text = f"{int(digits[:whole] or 0)}.{digits[whole:]}".rstrip(".")
        if number < 0:
            return Value(name, f"-{text}", head + bytes(each ^ 0xFF for each in stored))
        return Value(name, text, head + stored)

    locate = _ordered(value_at, 1 - 10**precision, 10**precision - 1)
    # Each value states its own precision, and values of another precision sort differently.
    return lambda data: (
        UNKNOWN if data[:1] == _DECIMAL and data[3:] and data[:3] != head else locate(data)
    )


def _fraction_digits(column: Column) -> int:
    return min(max(column.type.decimals, 0), 6)


def _fraction(micros: int, places: int) -> str:
    return f".{micros:06}"[: places + 1] if places else ""


def _times(column: Column) -> Callable[[bytes], ValuePosition]:
    name, places = quoted(column.name.text), _fraction_digits(column)
    step = 10 ** (6 - places)

    def value_at(number: int) -> Value:
        seconds, micros = divmod(abs(number) * step, _MICROS)
        text = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
        literal = f"'{'-' if number < 0 else ''}{text}{_fraction(micros, places)}'"
        return Value(name, literal, _TIME + (number * step * 1000 + _SIGN_BIT).to_bytes(8, "big"))

    return _ordered(value_at, -_MAX_TIME // step, _MAX_TIME // step)


def _moments(column: Column) -> Callable[[bytes], ValuePosition]:
    """Return a function that locates key bytes among dates, including those like 2024-00-00."""
    name, kind, places = quoted(column.name.text), column.type.kind, _fraction_digits(column)
    step = _DAY if kind == kinds.DATE else 10 ** (6 - places)
    origin, end = datetime.datetime.min, datetime.datetime.max
    if kind == kinds.TIMESTAMP:
        origin, end = origin.replace(1970, second=1), origin.replace(2038, 1, 19, 3, 14, 7, 999999)
    last = (end - origin) // datetime.timedelta(microseconds=step)

    def moment(number: int) -> datetime.datetime:
        return origin + datetime.timedelta(microseconds=number * step)

    def value_at(number: int) -> Value:
        at = moment(number)
        date = (at.year * 13 + at.month) << 5 | at.day
        packed = (date << 17 | at.hour << 12 | at.minute << 6 | at.second) << 24 | at.microsecond
        time = f" {at:%H:%M:%S}{_fraction(at.microsecond, places)}"
        literal = f"'{at.date()}{'' if kind == kinds.DATE else time}'"
        if kind == kinds.TIMESTAMP:
            literal = f"CONVERT_TZ({literal}, '+00:00', @@time_zone)"
        return Value(name, literal, _UNSIGNED + packed.to_bytes(8, "big"))

    def locate(data: bytes) -> ValuePosition:
        if data <= _UNSIGNED:
            return ValuePosition(value_at(0), is_least=True)
        number = _search(value_at, 0, last, data)
        if number > last:
            return ValuePosition(None)
        above = value_at(number)
        if above.encoded == data[:9].ljust(9, b"\0") or (
            number and moment(number - 1).month == moment(number).month
        ):
            return ValuePosition(above)
        return ValuePosition(above, is_exact=False, below=value_at(number - 1) if number else None)

    return locate


def _texts(column: Column, prefix_length: int) -> Callable[[bytes], ValuePosition]:
    """Return a function that locates key bytes among the sort keys of a string column."""
    name, collation = quoted(column.name.text), column.type.collation.lower()
    name = f"LEFT({name}, {prefix_length})" if prefix_length > 0 else name

    def locate(data: bytes) -> ValuePosition:
        if data[:1] > _TEXT:
            return ValuePosition(None)
        sort_key = first_key_from(data[1:]) if data[:1] == _TEXT else b""
        encoded, in_hex = _TEXT + encode(sort_key), f"x'{sort_key.hex()}'"
        if collation == "binary":
            value = Value(name, in_hex, encoded)
        elif (text := _text_of(sort_key, collation)) is not None:
            value = Value(name, _text_literal(text), encoded)
        else:
            value = Value(f"WEIGHT_STRING({name})", in_hex, encoded)
        return ValuePosition(value, is_least=not sort_key)

    return locate


def _text_of(sort_key: bytes, collation: str) -> str | None:
    """Convert a collation sort key back to text, or return None if that is not safe.

    The text must have this sort key both with and without TiDB's new collations.
    """
    is_own_key = collation in _UTF8_BINARY or (collation in _BYTE_BINARY and sort_key.isascii())
    if not is_own_key or sort_key.endswith(b" "):  # A comparison may ignore trailing spaces.
        return None
    try:
        text = sort_key.decode()
    except UnicodeDecodeError:
        return None
    return None if collation == "utf8_bin" and max(text, default="") > "\uffff" else text


def _text_literal(text: str) -> str:
    """Return a printable SQL literal for `text` that is independent of SQL mode and charset."""
    parts = []
    for is_plain, run in itertools.groupby(text, lambda c: c.isprintable() and c != "\\"):
        part = "".join(run)
        if not is_plain:
            parts.append(f"_utf8mb4 x'{part.encode().hex()}'")
        else:
            parts.append(("" if part.isascii() else "_utf8mb4 ") + string_literal(part))
    return f"CONCAT({', '.join(parts)})" if len(parts) > 1 else "".join(parts) or "''"
