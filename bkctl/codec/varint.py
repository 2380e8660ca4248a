"""Encode and decode protobuf varints: 64-bit unsigned LEB128, and zigzag for signed integers.

Each byte holds seven bits, lowest first, and its high bit is set if another byte follows. A varint
has at most ten bytes.
"""

from __future__ import annotations

from bkctl.errors import CorruptionError

_MAX_SHIFT = 63


def encode_uvarint(number: int) -> bytes:
    """Encode an integer from 0 to 2^64-1 as a varint."""
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def decode_uvarint(buf: bytes | memoryview, pos: int) -> tuple[int, int]:
    """Decode the varint at `pos`, and return its value and the position after it.

    Raises CorruptionError if it is truncated or exceeds 64 bits.
    """
    if pos < len(buf) and (byte := buf[pos]) < 0x80:  # most varints have one byte
        return byte, pos + 1
    result = shift = 0
    while True:
        if pos >= len(buf):
            raise CorruptionError(
                "a varint is truncated: the data ends in the middle of a variable-length integer"
            )
        byte = buf[pos]
        pos += 1
        result |= (byte & 0x7F) << shift
        if byte < 0x80:
            break
        shift += 7
        if shift > _MAX_SHIFT:
            raise CorruptionError(
                "the data is corrupt: a varint (variable-length integer) is longer than 64 bits"
            )
    if result >> 64:
        raise CorruptionError(
            "the data is corrupt: a varint (variable-length integer) is longer than 64 bits"
        )
    return result, pos


def encode_zigzag(number: int) -> bytes:
    """Encode a signed 64-bit integer as a zigzag varint."""
    return encode_uvarint((number << 1) ^ (number >> 63) if number < 0 else number << 1)


def decode_zigzag(buf: bytes, pos: int) -> tuple[int, int]:
    """Decode the zigzag varint at `pos`, and return its value and the position after it.

    Raises CorruptionError if it is truncated or exceeds 64 bits.
    """
    raw, pos = decode_uvarint(buf, pos)
    return (raw >> 1) ^ -(raw & 1), pos
