"""CRC-32C, plain and in RocksDB's masked form: rotated right by 15 bits, plus A282EAD8.

What is checked often holds checksums itself; the mask keeps those from undoing each other.
"""

from __future__ import annotations

from fastcrc.crc32 import iscsi

_MASK_DELTA = 0xA282EAD8
_U32 = 0xFFFFFFFF


def crc32c(content: bytes | memoryview, before: int = 0) -> int:
    """The CRC-32C of `content`, going on from that of the bytes `before` it."""
    return iscsi(content, before)


def masked_crc32c(content: bytes | memoryview) -> int:
    """What RocksDB stores for `content` as a checksum of type crc32c."""
    crc = iscsi(content)
    return ((crc >> 15 | crc << 17) + _MASK_DELTA) & _U32


def stored_crc32c(content: bytes | memoryview) -> bytes:
    """The masked checksum as the four bytes that stand behind a block."""
    return masked_crc32c(content).to_bytes(4, "little")
