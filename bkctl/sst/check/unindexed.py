"""Read the data blocks of an SST file whose index or footer is corrupt or cut off.

Data blocks follow one another from the start of the file, and each ends in a trailer:

    content | compression type (1) | masked CRC-32C of the content and the type (4)

A block therefore ends at the first type byte that is followed by the checksum of all bytes up to
it. This works for CRC-32C checksums and format versions 2 to 5, which TiKV and bkctl write into
backups. In other files, no block is found.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from bkctl.codec.crc32c import crc32c
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import KIND_VALUE, data_entries
from bkctl.sst.format.compression import Decompressor
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import MAX_BLOCK_SIZE

_FORMAT_VERSION = 2
_PIECE = 256 << 10
_CHECKSUM_SIZE = 4
_MASK_DELTA, _U32 = 0xA282EAD8, 0xFFFFFFFF
# No compression, Snappy, LZ4 or zstd. Runs of zeros are not candidates, so they are passed quickly.
_TYPE_BYTE = re.compile(rb"[\x00\x01\x04\x07](?=(.{4}))(?!\x00{4})", re.DOTALL)


def leading_records(reader: SstSource) -> Iterator[tuple[bytes, bytes]]:
    """Yield (user key, value) from the start of a backup's SST file, without using its index.

    Stop at the first block that is corrupt or is not a data block. The caller must determine
    whether records are missing.
    """
    codec, offset, last_key = Decompressor(_FORMAT_VERSION), 0, b""
    while content := _block_at(reader, offset):
        trailers: list[int] = []
        try:
            plain = codec.decompress(content[-1], content[:-1], MAX_BLOCK_SIZE)
            keys, values = data_entries(plain, trailers)
        except CorruptionError:
            return
        if set(trailers) != {KIND_VALUE} or keys[0] <= last_key:
            return
        yield from zip(keys, values, strict=True)
        offset, last_key = offset + len(content) + _CHECKSUM_SIZE, keys[-1]


def _block_at(reader: SstSource, start: int) -> bytes:
    """Return the content and type byte of the block at `start`, or b"" if no checksum matches."""
    crc = 0
    for offset in range(start, min(reader.size, start + MAX_BLOCK_SIZE), _PIECE):
        piece = reader.read_at(offset, min(_PIECE + _CHECKSUM_SIZE, reader.size - offset))
        view, summed = memoryview(piece), 0
        for found in _TYPE_BYTE.finditer(piece):
            crc, summed = crc32c(view[summed : found.end()], crc), found.end()
            masked = ((crc >> 15 | crc << 17) + _MASK_DELTA) & _U32
            if masked == int.from_bytes(found[1], "little"):
                return reader.read_at(start, offset - start + summed)
        crc = crc32c(view[summed:_PIECE], crc)
    return b""
