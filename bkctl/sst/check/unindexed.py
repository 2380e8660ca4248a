"""Find the blocks of an SST file whose index or footer is corrupt or cut off.

Blocks follow one another from the start of the file, and each ends in a trailer:

    content | compression type (1) | checksum of the content and the type (4)

A block therefore ends at the first type byte that is followed by the checksum of all bytes up to
it. TiKV and bkctl write CRC-32C checksums and format versions 2 to 5, which need nothing from the
footer. Format 6 mixes a number from the footer into each checksum.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import xxhash
from msgspec import Struct

from bkctl.codec.crc32c import MASK_DELTA, crc32c
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import KIND_VALUE, data_entries
from bkctl.sst.format.checksums import LAST_BYTE_FACTOR, ChecksumType, context_modifier
from bkctl.sst.format.compression import Decompressor
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import MAX_BLOCK_SIZE, BlockHandle

FORMAT_VERSION = 2
"""The oldest format whose blocks are compressed like those of all later formats."""
_PIECE = 64 << 10
_CHECKSUM_SIZE = 4
_U32 = 0xFFFFFFFF
# No compression, Snappy, zlib, bzip2, LZ4 or zstd. Runs of zeros are not candidates, so they are
# passed quickly.
_TYPE_BYTE = re.compile(rb"[\x00-\x05\x07](?!\x00{4})(?=(.{4}))", re.DOTALL)


class Checksums(Struct, frozen=True):
    """An SST file's checksum algorithm, and the base context checksum of format version 6."""

    type: ChecksumType = ChecksumType.CRC32C
    base_context: int = 0


def leading_records(reader: SstSource) -> Iterator[tuple[bytes, bytes]]:
    """Yield (user key, value) from the start of a backup's SST file, without using its index.

    Stop at the first block that is corrupt or is not a data block. The caller must determine
    whether records are missing.
    """
    codec, last_key = Decompressor(FORMAT_VERSION), b""
    for handle in leading_blocks(reader, Checksums()):
        trailers: list[int] = []
        try:
            keys, values = data_entries(plain_block(reader, handle, codec), trailers)
        except CorruptionError:
            return
        if set(trailers) != {KIND_VALUE} or keys[0] <= last_key:
            return
        yield from zip(keys, values, strict=True)
        last_key = keys[-1]


def leading_blocks(
    reader: SstSource, checksums: Checksums, offset: int = 0
) -> Iterator[BlockHandle]:
    """Yield an SST file's blocks from `offset` on, finding them by checksum without the index.

    Blocks of all kinds are included. Stop at the first block without a valid checksum.
    """
    while (handle := _block_at(reader, offset, checksums)) is not None:
        yield handle
        offset = handle.end


def plain_block(reader: SstSource, handle: BlockHandle, codec: Decompressor) -> bytes:
    """Decompress a block whose checksum is known to be valid; raise CorruptionError on failure."""
    content = reader.read_at(handle.offset, handle.size + 1)
    return codec.decompress(content[-1], content[:-1], MAX_BLOCK_SIZE)


def _block_at(reader: SstSource, start: int, checksums: Checksums) -> BlockHandle | None:
    """Return the block at `start`, or None if no checksum matches."""
    running = _RunningXxh3() if checksums.type is ChecksumType.XXH3 else _RunningCrc32c()
    modifier = context_modifier(checksums.base_context, start)
    for offset in range(start, min(reader.size, start + MAX_BLOCK_SIZE), _PIECE):
        piece = reader.read_at(offset, min(_PIECE + _CHECKSUM_SIZE, reader.size - offset))
        view, summed = memoryview(piece), 0
        for found in _TYPE_BYTE.finditer(piece):
            computed, summed = running.add(view[summed : found.end()]), found.end()
            if (computed + modifier) & _U32 == int.from_bytes(found[1], "little"):
                return BlockHandle(start, offset - start + summed - 1)
        if summed < min(_PIECE, len(piece)):
            running.add(view[summed:_PIECE])
    return None


class _RunningCrc32c:
    _crc = 0

    def add(self, more: memoryview) -> int:
        """Append `more` to the block, and return its checksum so far, valid modulo 2 ** 32."""
        crc = self._crc = crc32c(more, self._crc)
        return (crc >> 15 | crc << 17) + MASK_DELTA


class _RunningXxh3:
    def __init__(self) -> None:
        self._hash = xxhash.xxh3_64()

    def add(self, more: memoryview) -> int:
        """Append `more` to the block, and return its checksum so far, valid modulo 2 ** 32."""
        self._hash.update(more[:-1])
        checksum = self._hash.intdigest() ^ more[-1] * LAST_BYTE_FACTOR
        self._hash.update(more[-1:])
        return checksum
