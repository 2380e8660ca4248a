"""Encodes single column values in both of TiDB's row formats.

    type            format 2                        format 1: a type flag, then
    integers        1, 2, 4 or 8 bytes, LE          a varint
    REAL            8 sortable bytes                as in format 2
    DECIMAL         precision, scale, digits        as in format 2
    strings         unchanged                       the length, then the bytes
    JSON, vectors   unchanged                       as in format 2

Source: TiDB's rowcodec and codec packages.
"""

from __future__ import annotations

import struct
from decimal import ROUND_HALF_UP, Context, Decimal, InvalidOperation

from msgspec import Struct

from bkctl.codec.varint import encode_uvarint, encode_zigzag

_SIGNED, _UNSIGNED, _REAL, _DECIMAL, _TEXT, _JSON, _VECTOR = 8, 9, 5, 6, 2, 10, 20
"""The flags of format 1."""

_DIGITS, _DIGIT_BYTES = 9, (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)
_EXACT = Context(prec=200, rounding=ROUND_HALF_UP)


class StoredValue(Struct, frozen=True):
    """One column value, encoded both for TiDB's row format 1 and for row format 2."""

    format_2: bytes
    format_1: bytes


def text(data: bytes) -> StoredValue:
    """Encode a string or binary column value in both of TiDB's row formats."""
    return StoredValue(data, bytes([_TEXT]) + encode_zigzag(len(data)) + data)


def json(data: bytes) -> StoredValue:
    """Encode binary JSON, which must start with its type code, in both of TiDB's row formats."""
    return _both(_JSON, data)


def vector(data: bytes) -> StoredValue:
    """Encode a VECTOR value, which must start with its length, in both of TiDB's row formats."""
    return _both(_VECTOR, data)


def signed(number: int) -> StoredValue:
    """Encode a signed integer in both of TiDB's row formats."""
    size = next(size for size in (1, 2, 4, 8) if -(1 << size * 8 - 1) <= number < 1 << size * 8 - 1)
    data = number.to_bytes(size, "little", signed=True)
    return StoredValue(data, bytes([_SIGNED]) + encode_zigzag(number))


def unsigned(number: int) -> StoredValue:
    """Encode an unsigned integer in both of TiDB's row formats."""
    size = next(size for size in (1, 2, 4, 8) if 0 <= number < 1 << size * 8)
    return StoredValue(number.to_bytes(size, "little"), bytes([_UNSIGNED]) + encode_uvarint(number))


def real(number: float) -> StoredValue:
    """Encode a FLOAT or DOUBLE value in both of TiDB's row formats."""
    (bits,) = struct.unpack(">Q", struct.pack(">d", number + 0.0))  # -0 is 0
    stored = bits ^ (1 << 64) - 1 if bits >> 63 else bits | 1 << 63
    return _both(_REAL, stored.to_bytes(8, "big"))


def rounded(number: Decimal, scale: int) -> Decimal:
    """Round a decimal to `scale` fractional digits, with ties away from zero."""
    return number.quantize(Decimal(1).scaleb(-scale), context=_EXACT)


def decimal(number: Decimal, precision: int, scale: int) -> StoredValue:
    """Encode a DECIMAL(precision, scale) value in both of TiDB's row formats.

    Raise InvalidOperation if the number does not fit. Groups of nine digits take four bytes. The
    shorter leftover group comes first in the integer part and last in the fraction.
    """
    number = rounded(number, scale)
    digits = f"{number.copy_abs():f}"
    integer, _, fraction = digits.partition(".")
    integer = integer.lstrip("0").rjust(precision - scale, "0")
    if len(integer) > precision - scale or not number.is_finite():
        raise InvalidOperation
    head = len(integer) % _DIGITS
    groups = [integer[:head]] + [integer[at : at + 9] for at in range(head, len(integer), _DIGITS)]
    groups += [fraction[at : at + 9] for at in range(0, len(fraction), _DIGITS)]
    data = b"".join(int(each or 0).to_bytes(_DIGIT_BYTES[len(each)], "big") for each in groups)
    first = bytes([data[0] ^ 0x80]) + data[1:]
    if number < 0:
        first = bytes(each ^ 0xFF for each in first)
    return _both(_DECIMAL, bytes([precision, scale]) + first)


def _both(flag: int, data: bytes) -> StoredValue:
    return StoredValue(data, bytes([flag]) + data)
