"""Encodes a column's default value for the rows that were written before the column was added.

TiDB does not rewrite rows for ADD COLUMN: a reader that finds no value uses the column's
`origin_default`. A newly created table has no such default, so the value must be written into the
restored rows.

The default is stored roughly as the text in the statement, and each reader casts it to the column's
type, as an INSERT would. Source: TiDB's rowcodec, codec, table and types packages.
"""

from __future__ import annotations

import base64
import json
import re
import struct
from collections.abc import Iterator
from decimal import Decimal

from msgspec.structs import replace

from bkctl.codec.tso import to_datetime
from bkctl.errors import UsageError
from bkctl.tidb.schema.table_info import UNSIGNED, Column, FieldType, Table
from bkctl.tidb.values import encode_value as stored_value
from bkctl.tidb.values.encode_json import stored_json
from bkctl.tidb.values.encode_value import StoredValue
from bkctl.user_data import private

_INTEGERS, _YEAR = frozenset({1, 2, 3, 8, 9}), 13
_TEXTS = frozenset({15, 249, 250, 251, 252, 253, 254})
_FLOAT, _DOUBLE, _TIMESTAMP, _DATE, _TIME, _DATETIME = 4, 5, 7, 10, 11, 12
_BIT, _VECTOR_KIND, _JSON_KIND, _DECIMAL_KIND, _ENUM, _SET, _CHAR = 16, 225, 245, 246, 247, 248, 254
_SINGLE_BITS = {b"1": 1, b"true": 1, b"0": 0, b"false": 0}
_BIT_LITERAL = re.compile(rb"[bB]'*([01]*)'*|0b([01]*)")
_TURN_OF_CENTURY = 70
_DURATION = re.compile(r"(-?)(\d{1,3}):(\d{2}):(\d{2})(?:\.(\d{1,6}))?", re.ASCII)


def stored_default(column: Column) -> StoredValue | None:
    """Return the encoded default of a column for the rows written before the column was added.

    Return None if the default is NULL. Raise UsageError if bkctl cannot encode it.
    """
    default = column.origin_default
    try:
        if column.type.kind == _BIT and column.origin_default_bit is not None:
            bits = base64.b64decode(column.origin_default_bit)
            return stored_value.unsigned(_bits(column.type, bits))
        return None if default is None else _encode(column.type, str(default))
    except (ValueError, ArithmeticError, LookupError, StopIteration, TypeError, struct.error):
        raise UsageError(
            f"column {private(ascii(column.name.text))} was added with the default "
            f"{private(ascii(str(default)))}, which bkctl cannot write into the rows that are "
            "older than the column (those inserted before the ADD COLUMN)"
        ) from None


def with_read_time(table: Table, ts: int) -> Table:
    """Return a table definition in which CURRENT_DATE and CURRENT_TIMESTAMP are fixed for old rows.

    Rows written before an ADD COLUMN ... DEFAULT (CURRENT_DATE) do not store that column, and TiDB
    shows the date of the query for them. In the returned definition, such rows get the date or time
    of the timestamp `ts` instead, in UTC.
    """
    if not any(map(_depends_on_read_time, table.cols or ())):
        return table

    def fixed(column: Column) -> Column:
        if not _depends_on_read_time(column):
            return column
        is_date = str(column.origin_default).upper() == "CURRENT_DATE"
        layout = "%Y-%m-%d" if is_date else "%Y-%m-%d %H:%M:%S"
        return replace(column, origin_default=to_datetime(ts).strftime(layout))

    return replace(table, cols=[fixed(each) for each in table.cols or ()])


def describe_read_time(table: Table, ts: int) -> Iterator[str]:
    """Yield a note for each column that was added with a CURRENT_DATE or CURRENT_TIMESTAMP default.

    Rows written before the column existed get the date or time of the TSO `ts`.
    """
    for column, fixed in zip(table.columns, with_read_time(table, ts).columns, strict=True):
        if column != fixed:
            yield (
                f"rows that are older than column {private(ascii(column.name.text))} have "
                f"{private(fixed.origin_default)} (UTC) in it, because the column was added with "
                "the current date or time as its default. TiDB stores no value for those rows and "
                "shows the time of each query"
            )


def _depends_on_read_time(column: Column) -> bool:
    is_clock = str(column.origin_default).upper() in ("CURRENT_DATE", "CURRENT_TIMESTAMP")
    return is_clock and column.type.kind in (_DATE, _DATETIME, _TIMESTAMP)


def _encode(kind: FieldType, text: str) -> StoredValue:
    if kind.kind in _INTEGERS:
        number = int(stored_value.rounded(Decimal(text), 0))
        return (
            stored_value.unsigned(number) if kind.flags & UNSIGNED else stored_value.signed(number)
        )
    if kind.kind in _TEXTS:
        return stored_value.text(_text(kind, text))
    if kind.kind in (_FLOAT, _DOUBLE):
        return stored_value.real(_real(kind, text))
    if kind.kind == _DECIMAL_KIND:
        return stored_value.decimal(Decimal(text), kind.length, max(kind.decimals, 0))
    return _OTHERS[kind.kind](kind, text)


def _text(kind: FieldType, text: str) -> bytes:
    if kind.charset != "binary":
        return (text.rstrip(" ") if kind.kind == _CHAR else text).encode()
    data = text.encode()[: kind.length if kind.length >= 0 else None]
    return data.ljust(kind.length, b"\0") if kind.kind == _CHAR else data


def _real(kind: FieldType, text: str) -> float:
    number = float(text)
    if kind.length >= 0 and kind.decimals >= 0:
        power: float = 10.0**kind.decimals
        number = round(number * power) / power
    if kind.kind == _FLOAT:
        (number,) = struct.unpack("<f", struct.pack("<f", number))
    return number


def _year(kind: FieldType, text: str) -> StoredValue:
    year = int(text)
    if len(text) != 4 or year:  # only "0000" is the year 0
        year = _full_year(year)
    return stored_value.signed(year)


def _full_year(year: int) -> int:
    """Expand a two-digit year to the range 1970 to 2069."""
    if year < 100:
        return year + (1900 if year >= _TURN_OF_CENTURY else 2000)
    return year


def _bits(kind: FieldType, data: bytes) -> int:
    """Convert the default value of a BIT column from bytes to an integer, in the same way as TiDB.

    Bytes that spell a bit literal, such as b'101', are parsed as one. Other bytes are normally read
    as a big-endian number.
    """
    if kind.length == 1 and data.lower() in _SINGLE_BITS:
        return _SINGLE_BITS[data.lower()]
    if literal := _BIT_LITERAL.fullmatch(data):
        return int(literal[1] or literal[2] or b"0", 2)
    return int.from_bytes(data, "big")


def _enum(kind: FieldType, text: str) -> StoredValue:
    names = kind.elements or []
    return stored_value.unsigned(names.index(text) + 1 if text or text in names else 0)


def _set(kind: FieldType, text: str) -> StoredValue:
    names = kind.elements or []
    return stored_value.unsigned(
        sum(1 << names.index(each) for each in text.split(",")) if text else 0
    )


def _vector(kind: FieldType, text: str) -> StoredValue:
    numbers = json.loads(text)
    return stored_value.vector(struct.pack(f"<I{len(numbers)}f", len(numbers), *numbers))


def _moment(kind: FieldType, text: str) -> StoredValue:
    """Encode a date or time default; a DATE may use any separators between its fields, or none."""
    parts, _, fraction = text.strip().partition(".")
    numbers = re.findall(r"\d+", parts, re.ASCII)
    if len(numbers) < 3:
        numbers, fraction = re.findall(r"\d+", text, re.ASCII), ""
    if len(numbers) == 1:
        size = 4 if len(numbers[0]) in (8, 14) else 2
        digits = numbers[0][size:]
        numbers = [numbers[0][:size], *(digits[at : at + 2] for at in range(0, len(digits), 2))]
    year, month, day, hour, minute, second = (int(each) for each in (*numbers, 0, 0, 0)[:6])
    if len(numbers[0]) <= 2 and any(map(int, numbers)):
        year = _full_year(year)
    packed = ((year * 13 + month) << 5 | day) << 41
    if kind.kind != _DATE:
        packed |= (hour << 12 | minute << 6 | second) << 24 | int(fraction.ljust(6, "0"))
    return stored_value.unsigned(packed)


def _duration(kind: FieldType, text: str) -> StoredValue:
    match = _DURATION.fullmatch(text)
    if match is None:
        raise ValueError
    hour, minute, second = (int(each) for each in match.groups()[1:4])
    micros = ((hour * 60 + minute) * 60 + second) * 10**6 + int((match[5] or "").ljust(6, "0"))
    return stored_value.signed(micros * (-1000 if match[1] else 1000))


_OTHERS = {
    _YEAR: _year,
    _DATE: _moment,
    _DATETIME: _moment,
    _TIMESTAMP: _moment,
    _TIME: _duration,
    _BIT: lambda kind, text: stored_value.unsigned(_bits(kind, text.encode())),
    _ENUM: _enum,
    _SET: _set,
    _JSON_KIND: lambda kind, text: stored_value.json(stored_json(text)),
    _VECTOR_KIND: _vector,
}
