"""Compute the checksums of an SST file's blocks.

    type  name      the 4 bytes stored
       0  none      0
       1  crc32c    masked: rotated right by 15 bits, plus A282EAD8
       2  xxhash    XXH32, seed 0
       3  xxhash64  low half of XXH64, seed 0
       4  xxh3      low half of XXH3 of all bytes but the last, xor last byte * 6B9083D9

The checksum covers a block's payload and its compression type byte. From format 6 on, a modifier
derived from a per-file number and the block's offset is added, which detects a block that was moved
or taken from another file. Source: RocksDB's table/format.cc and util/crc32c.h.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum

import xxhash

from bkctl.codec.crc32c import masked_crc32c

LAST_BYTE_FACTOR = 0x6B9083D9
_U32 = 0xFFFFFFFF


class ChecksumType(IntEnum):
    """The checksum algorithm of an SST file's blocks, as recorded in the file's footer."""

    NONE = 0
    CRC32C = 1
    XXHASH = 2
    XXHASH64 = 3
    XXH3 = 4


def stored_checksum(checksum_type: ChecksumType, content: bytes | memoryview) -> int:
    """Compute the 32-bit checksum of an SST block, given its payload and compression type byte.

    The offset-dependent value that format 6 adds (`context_modifier`) is not included.
    """
    return checksum_function(checksum_type)(content)


def checksum_function(checksum_type: ChecksumType) -> Callable[[bytes | memoryview], int]:
    """Return `stored_checksum` for one checksum type, which is faster for many blocks."""
    return _FUNCTIONS[checksum_type]


def _xxh3(content: bytes | memoryview) -> int:
    if not content:
        return 0
    return (xxhash.xxh3_64_intdigest(content[:-1]) ^ content[-1] * LAST_BYTE_FACTOR) & _U32


_FUNCTIONS: dict[ChecksumType, Callable[[bytes | memoryview], int]] = {
    ChecksumType.NONE: lambda content: 0,
    ChecksumType.CRC32C: masked_crc32c,
    ChecksumType.XXHASH: xxhash.xxh32_intdigest,
    ChecksumType.XXHASH64: lambda content: xxhash.xxh64_intdigest(content) & _U32,
    ChecksumType.XXH3: _xxh3,
}


def context_modifier(base: int, offset: int) -> int:
    """Return the number that RocksDB adds to the checksum of the SST block at file offset `offset`.

    SST format version 6 adds this number to detect misplaced blocks. `base` is a per-file constant
    from the footer. Older formats add nothing: `base` is 0, and so is the result.
    """
    if base == 0:
        return 0
    return base ^ (((offset & _U32) + (offset >> 32)) & _U32)
