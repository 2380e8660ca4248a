"""Splits a stored row into its columns without the table's definition.

Row format 1 stores a type flag with each value. Row format 2 stores only bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum

from bkctl.codec.varint import decode_zigzag
from bkctl.errors import CorruptionError
from bkctl.tidb.row.datums import read_datum

_FORMAT_2, _LARGE, _CHECKSUM = 0x80, 1, 2
_HEAD = struct.Struct("<BBHH")
_VARINT = 8
_MAX_COLUMN_ID = 1 << 32


class StoredType(IntEnum):
    """The type of a column value, as far as the stored row shows it without a schema."""

    NULL = 0
    BYTES = 1
    STRING = 2
    INT = 3
    UINT = 4
    DOUBLE = 5
    DECIMAL = 6
    JSON = 7


_BY_FLAG = {
    **dict.fromkeys((1, 2), StoredType.STRING),
    **dict.fromkeys((3, 7, 8), StoredType.INT),
    **dict.fromkeys((4, 9), StoredType.UINT),
    0: StoredType.NULL,
    5: StoredType.DOUBLE,
    6: StoredType.DECIMAL,
    10: StoredType.JSON,
}

StoredValue = tuple[int, StoredType, bytes]
"""A column ID, the kind of its value, and the value encoded as in row format 2."""


def stored_values(row: bytes) -> list[StoredValue]:
    """Return the columns that `row` stores; raise CorruptionError if it is not a TiDB row."""
    if not row:
        raise CorruptionError("the row is empty")
    found = list(_format_2(row) if row[0] == _FORMAT_2 else _format_1(row))
    if len({each[0] for each in found}) < len(found):
        raise CorruptionError("the row has two values for one column")
    return found


def _format_1(row: bytes) -> Iterator[StoredValue]:
    at = 1 if row == b"\0" else 0  # A row without columns is stored as a single NULL.
    while at < len(row):
        column_id, start = decode_zigzag(row, at + 1)
        if row[at] != _VARINT or not 0 < column_id < _MAX_COLUMN_ID:
            raise CorruptionError("the row has a column value without a column ID")
        value, at = read_datum(row, start)
        yield column_id, _BY_FLAG.get(row[start], StoredType.BYTES), value or b""


def _format_2(row: bytes) -> Iterator[StoredValue]:
    try:
        _, flags, valued, nulls = _HEAD.unpack_from(row)
        id_type, end_type = "II" if flags & _LARGE else "BH"
        layout = f"<{valued + nulls}{id_type}{valued}{end_type}"
        numbers = struct.unpack_from(layout, row, _HEAD.size)
    except struct.error:
        raise CorruptionError("the row is truncated") from None
    values, start = row[_HEAD.size + struct.calcsize(layout) :], 0
    for column_id, end in zip(numbers[:valued], numbers[valued + nulls :], strict=True):
        if not start <= end <= len(values):
            raise CorruptionError("the row's header has invalid value offsets")
        yield column_id, StoredType.BYTES, values[start:end]
        start = end
    if start < len(values) and not flags & _CHECKSUM:
        raise CorruptionError("the row has data after its last value")
    for column_id in numbers[valued : valued + nulls]:
        yield column_id, StoredType.NULL, b""
