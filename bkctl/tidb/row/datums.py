"""Decodes TiDB's datums: values with a type flag, used in row keys and in row format 1.

    flag 0     NULL                               7   TIME, 8 sortable bytes
         1     string, memcomparable              8   integer, varint
         2     string, length-prefixed            9   unsigned integer, varint
         3, 4  integer, 8 sortable bytes         10   JSON, after its type code
         5     REAL, 8 sortable bytes            20   vector, length-prefixed
         6     DECIMAL: precision, scale, digits

Values are returned in the encoding of row format 2, so that the rest of bkctl handles only one
encoding. Source: TiDB's codec package.
"""

from __future__ import annotations

from collections.abc import Callable

from bkctl.codec.memcomparable import decode
from bkctl.codec.varint import decode_uvarint, decode_zigzag
from bkctl.errors import CorruptionError

_GROUP = 9
_SIGN_BIT = 1 << 63
_DIGITS, _DIGIT_BYTES = 9, (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)


def read_datum(data: bytes, at: int) -> tuple[bytes | None, int]:
    """Decode the TiDB datum (a type flag and a column value) at offset `at`.

    Return the value, which is None for NULL, and the offset of the next datum. Raise
    CorruptionError if the datum is truncated or has an unknown type.
    """
    read = _READERS.get(data[at]) if at < len(data) else None
    if read is None:
        flag_or_end_of_data = (
            f"the unknown type flag {data[at]}" if at < len(data) else "the end of the data"
        )
        raise CorruptionError(
            "cannot decode the stored row: expected a column value, "
            f"but found {flag_or_end_of_data}"
        )
    value, end = read(data, at + 1)
    if end > len(data):
        raise CorruptionError("the data is corrupt: a column value is truncated in the stored row")
    return value, end


def decimal_size(precision: int, scale: int) -> int:
    """Return the number of bytes that the digits of a DECIMAL(precision, scale) occupy."""
    return sum(
        digits // _DIGITS * 4 + _DIGIT_BYTES[digits % _DIGITS]
        for digits in (precision - scale, scale)
    )


def _null(data: bytes, at: int) -> tuple[None, int]:
    return None, at


def _text(data: bytes, at: int) -> tuple[bytes, int]:
    end = at + _GROUP
    while end <= len(data) and data[end - 1] == 0xFF:
        end += _GROUP
    if end > len(data):
        raise CorruptionError("the data is corrupt: a string value is truncated in the stored row")
    return decode(data[at:end]), end


def _sized_text(data: bytes, at: int) -> tuple[bytes, int]:
    size, at = decode_zigzag(data, at)
    end = at + max(size, 0)
    return data[at:end], end


def _sortable(data: bytes, at: int) -> tuple[bytes, int]:
    number = int.from_bytes(data[at : at + 8], "big") ^ _SIGN_BIT
    return number.to_bytes(8, "little"), at + 8


def _unsigned(data: bytes, at: int) -> tuple[bytes, int]:
    return data[at : at + 8][::-1], at + 8


def _as_it_is(data: bytes, at: int) -> tuple[bytes, int]:
    return data[at : at + 8], at + 8


def _decimal(data: bytes, at: int) -> tuple[bytes, int]:
    precision, scale = data[at : at + 2].ljust(2, b"\0")
    if scale > precision:
        raise CorruptionError(
            f"the stored row is corrupt: a DECIMAL value is invalid: its scale {scale} exceeds "
            f"its precision {precision}"
        )
    end = at + 2 + decimal_size(precision, scale)
    return data[at:end], end


def _varint(data: bytes, at: int) -> tuple[bytes, int]:
    number, at = decode_zigzag(data, at)
    return number.to_bytes(8, "little", signed=True), at


def _uvarint(data: bytes, at: int) -> tuple[bytes, int]:
    number, at = decode_uvarint(data, at)
    return number.to_bytes(8, "little"), at


def _json(data: bytes, at: int) -> tuple[bytes, int]:
    kind = data[at] if at < len(data) else 0
    end = at + 1
    if kind in (1, 3):  # objects and arrays store their size after their count
        end += int.from_bytes(data[end + 4 : end + 8], "little")
    elif kind in (12, 13):  # strings, and opaque values after their type byte
        size, end = decode_uvarint(data, end + (kind == 13))
        end += size
    else:
        end += {4: 1, 17: 12}.get(kind, 8)
    return data[at:end], end


def _vector(data: bytes, at: int) -> tuple[bytes, int]:
    end = at + 4 + 4 * int.from_bytes(data[at : at + 4], "little")
    return data[at:end], end


_READERS: dict[int, Callable[[bytes, int], tuple[bytes | None, int]]] = {
    0: _null,
    1: _text,
    2: _sized_text,
    3: _sortable,
    4: _unsigned,
    5: _as_it_is,
    6: _decimal,
    7: _sortable,
    8: _varint,
    9: _uvarint,
    10: _json,
    20: _vector,
}
