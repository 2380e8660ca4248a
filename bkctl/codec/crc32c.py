"""Compute CRC-32C, unmasked or in RocksDB's masked form (rotate right 15 bits, add A282EAD8).

Checksummed data often contains checksums itself; the mask keeps them from cancelling out.
"""

from __future__ import annotations

from fastcrc.crc32 import iscsi

MASK_DELTA = 0xA282EAD8
_U32 = 0xFFFFFFFF


def crc32c(content: bytes | memoryview, before: int = 0) -> int:
    """Return the CRC-32C of `content`, continuing from the CRC `before` of the preceding bytes."""
    return iscsi(content, before)


def masked_crc32c(content: bytes | memoryview) -> int:
    """Return the CRC-32C of `content` in the form in which RocksDB stores checksums.

    RocksDB "masks" a CRC by rotating its bits and adding a constant.
    """
    crc = iscsi(content)
    return ((crc >> 15 | crc << 17) + MASK_DELTA) & _U32


def stored_crc32c(content: bytes | memoryview) -> bytes:
    """Return the checksum bytes that RocksDB stores after an SST block with this `content`.

    They are the masked CRC-32C, as four little-endian bytes.
    """
    return masked_crc32c(content).to_bytes(4, "little")
