"""Compresses the blocks of one file; `compression` undoes it, and tells the format."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

import lz4.block
import snappy
import zstandard

from bkctl.sst.format.compression import LZ4, LZ4HC, NONE, SNAPPY, ZSTD

Compress = Callable[[memoryview], bytes]

# On blocks of rows it is at least a fifth faster than level 3, and within 5 % in size.
_ZSTD_LEVEL = 1
# The quick way serves where it leaves no more than so many times the bytes.
_TOLERATED = 1.02
# Blocks before the first trial, and between two: while the quick way serves, and while it does not.
_FIRST, _WHILE_QUICK, _WHILE_NOT = 4, 64, 256
# A block that comes to so much more or less than the one that was tried has other data.
_OTHER = 0.1


def compressor(codec: str, level: int | None) -> tuple[int, Compress]:
    """The compression type, and what makes a payload (without the plain size before it).

    `codec` is one of `zstd`, `lz4`, `snappy`, `none`; `level` None is its fastest.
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
    """Level 1, or a quicker way for as long as that comes to as little.

    The quick one looks for repeats at fewer places, and gives no shorter codes to frequent bytes.
    That takes a third less time. It costs nothing where all that is not repeated is random: hashes,
    ciphertext, what is compressed already. Text and numbers come out up to twice as large, so now
    and then a block is tried both ways.
    """

    def __init__(self) -> None:
        self._usual = zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compress
        self._before_trial = _FIRST
        # What the block that was tried came to the quick way, by its size; 0 if that was too much.
        self._share = 0.0

    @cached_property
    def _quick(self) -> Compress:
        how = zstandard.ZstdCompressionParameters(compression_level=_ZSTD_LEVEL, target_length=2)
        return zstandard.ZstdCompressor(compression_params=how).compress

    def __call__(self, plain: memoryview) -> bytes:
        """The frame of a block, which is not empty."""
        self._before_trial -= 1
        is_due = self._before_trial < 0
        if not (self._share or is_due):
            return self._usual(plain)
        quick = self._quick(plain)
        share = len(quick) / len(plain)
        if not is_due and abs(share - self._share) <= _OTHER * self._share:
            return quick
        usual = self._usual(plain)
        serves = len(quick) <= _TOLERATED * len(usual)
        self._share, self._before_trial = (share, _WHILE_QUICK) if serves else (0.0, _WHILE_NOT)
        return usual
