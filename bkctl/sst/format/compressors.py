"""Compress the blocks of an SST file; see `compression` for the format and decompression."""

from __future__ import annotations

from collections.abc import Callable

import lz4.block
import snappy
import zstandard

from bkctl.sst.format.compression import LZ4, LZ4HC, NONE, SNAPPY, ZSTD

Compress = Callable[[memoryview], bytes]

# On table rows, level 1 is at least 20% faster than level 3, and within 5% in size.
_ZSTD_LEVEL = 1


def compressor(codec: str, level: int | None) -> tuple[int, Compress]:
    """Return RocksDB's compression type for `codec` and a function that compresses an SST block.

    `codec` is `zstd`, `lz4`, `snappy` or `none`. A `level` of None selects the fastest level. The
    function does not prepend the uncompressed size.
    """
    if codec == "zstd":
        return ZSTD, zstandard.ZstdCompressor(level=level or _ZSTD_LEVEL).compress
    if codec == "lz4" and level is None:
        return LZ4, lambda plain: lz4.block.compress(plain, store_size=False)
    if codec == "lz4":
        return LZ4HC, lambda plain: lz4.block.compress(
            plain, "high_compression", compression=level, store_size=False
        )
    if codec == "snappy":
        return SNAPPY, lambda plain: bytes(snappy.compress(plain))
    return NONE, bytes
