"""Compress the blocks of an SST file; see `compression` for the format and decompression."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

import lz4.block
import snappy
import zstandard

from bkctl.sst.format.compression import LZ4, LZ4HC, NONE, SNAPPY, ZSTD

Compress = Callable[[memoryview], bytes]

# On table rows, level 1 is at least 20% faster than level 3, and within 5% in size.
_ZSTD_LEVEL = 1
# The fast mode is used while its output is at most this many times the normal size.
_TOLERATED = 1.02
# Blocks before the first trial, and between trials while the fast mode is on and off.
_FIRST, _WHILE_QUICK, _WHILE_NOT = 4, 64, 256
# A change in compression ratio by this fraction indicates different data and forces a trial.
_OTHER = 0.1


def compressor(codec: str, level: int | None) -> tuple[int, Compress]:
    """Return RocksDB's compression type for `codec` and a function that compresses an SST block.

    `codec` is `zstd`, `lz4`, `snappy` or `none`. A `level` of None selects the fastest level. The
    function does not prepend the uncompressed size.
    """
    if codec == "zstd":
        return ZSTD, FastZstd() if level is None else zstandard.ZstdCompressor(level=level).compress
    if codec == "lz4" and level is None:
        return LZ4, lambda plain: lz4.block.compress(plain, store_size=False)
    if codec == "lz4":
        return LZ4HC, lambda plain: lz4.block.compress(
            plain, "high_compression", compression=level, store_size=False
        )
    if codec == "snappy":
        return SNAPPY, lambda plain: bytes(snappy.compress(plain))
    return NONE, bytes


class FastZstd:
    """A zstd compressor that picks between normal level 1 and a faster setting, to suit the data.

    The faster setting takes a third less time. It compresses random-looking values (hashes,
    ciphertext) just as well, but its output for text and numbers can be twice as large. A sample
    block is therefore compressed with both settings from time to time, to decide which one to use.
    """

    def __init__(self) -> None:
        self._usual = zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compress
        self._before_trial = _FIRST
        # The fast mode's output-to-input ratio in the last trial; 0 if the fast mode is off.
        self._share = 0.0

    @cached_property
    def _quick(self) -> Compress:
        how = zstandard.ZstdCompressionParameters(compression_level=_ZSTD_LEVEL, target_length=2)
        return zstandard.ZstdCompressor(compression_params=how).compress

    def __call__(self, plain: memoryview) -> bytes:
        """Compress a non-empty block and return the zstd frame."""
        self._before_trial -= 1
        is_due = self._before_trial < 0
        if not (self._share or is_due):
            return self._usual(plain)
        quick = self._quick(plain)
        share = len(quick) / len(plain)
        if not is_due and abs(share - self._share) <= _OTHER * self._share:
            return quick
        usual = self._usual(plain)
        is_good_enough = len(quick) <= _TOLERATED * len(usual)
        self._share, self._before_trial = (
            (share, _WHILE_QUICK) if is_good_enough else (0.0, _WHILE_NOT)
        )
        return usual
