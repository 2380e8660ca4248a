"""CRC-64/XZ, and the XOR of many messages' CRCs without a CRC for each.

A CRC that begins with a register of zeros is linear over XOR, and zeros before a message do not
change it. So the messages themselves are XORed, aligned at their ends, and one CRC is run over the
sum. To begin with all bits set, as this one does, is to invert a message's first eight bytes; what
of those lies behind the end of a short one stays in the register.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from fastcrc.crc64 import xz

from bkctl.codec.strings import (
    I64,
    U8,
    U64,
    ByteStrings,
    by_length,
    folded,
    gather,
    prefix_masks,
    transposed,
)

_ONES = (1 << 64) - 1
_WORD = 8
# Sums have a number for each length up to that of the longest message.
_LONG = 1 << 15
_CACHED = 256 << 10


def crc64(data: bytes) -> int:
    """CRC-64/XZ of `data` (reflected 0xC96C5795D7870F42, init and xorout all ones)."""
    return xz(data)


def xored_crcs(heads: U64, head_lengths: I64, tails: ByteStrings) -> int:
    """The XOR of the CRCs of messages, at least one, each of a head and a tail behind it.

    Each head is a row of words, one at least, as they lie in memory; zeros follow its end.
    """
    lengths, total = head_lengths + tails.lengths, 0
    if int(lengths.max()) > _LONG:
        is_long = lengths > _LONG
        long = zip(heads[is_long], head_lengths[is_long], tails.take(is_long).views(), strict=True)
        for head, length, tail in long:
            total ^= xz(tail, xz(head.tobytes()[:length]))
        heads, lengths, tails = heads[~is_long], lengths[~is_long], tails.take(~is_long)
    if len(lengths):
        total ^= _of_heads(heads, lengths) ^ _of_tails(tails) ^ _ONES * (len(lengths) & 1)
    return total


def _linear(data: bytes | memoryview) -> int:
    """What `data` leaves in a register of zeros."""
    return xz(data, _ONES) ^ _ONES


def _of_heads(heads: U64, lengths: I64) -> int:
    """What is left in the register of messages of these lengths that are zeros but for `heads`."""
    longest, columns = int(lengths.max()), transposed(heads)
    if int(lengths.min()) == longest:
        words = np.bitwise_xor.reduce(columns, axis=1)
        words[0] ^= np.uint64(_ONES * (len(lengths) & 1))
        summed = words.tobytes().ljust(longest + _WORD, b"\0")
    else:
        summed = _summed(columns, longest - lengths, longest + _WORD * len(columns)).tobytes()
    return _linear(summed[:longest]) ^ int.from_bytes(summed[longest : longest + _WORD], "little")


def _summed(columns: U64, starts: I64, size: int) -> U8:
    """So many zeros, and each head XORed into them from its start on, its first word inverted.

    `columns` are the first words of all heads, the second ones, and so on.
    """
    counts = np.bincount(starts)
    places = counts.nonzero()[0]
    counts = counts[places]
    order = np.argsort(starts.astype(np.uint16), kind="stable")
    xored = np.bitwise_xor.reduceat(columns.take(order, axis=1), np.cumsum(counts) - counts, axis=1)
    xored[0] ^= (-(counts & 1)).view(np.uint64)
    # A word for each byte that one may begin at: those overlap.
    words = np.zeros(size, "<u8")
    for number, column in enumerate(xored):
        words[_WORD * number :][places] ^= column
    summed = np.zeros(size + _WORD, np.uint8)
    for number, column in enumerate(words.view(np.uint8).reshape(size, _WORD).T):
        summed[number : number + size] ^= column
    return summed


def _of_tails(tails: ByteStrings) -> int:
    """What is left in the register of the XOR of strings, aligned at their ends."""
    total = 0
    for index, least, most in by_length(tails):
        some = tails.take(index)
        if most is not None:
            # Of each, `most` bytes are read: the first ones in their buffer have not so many.
            starts = some.starts + some.lengths - most
            fits = slice(None) if int(starts.min()) >= 0 else starts >= 0
            total ^= _of_ends(some.data, starts[fits], most - some.lengths[fits], least, most)
            if isinstance(fits, slice):
                continue
            some = some.take(~fits)
        for view in some.views():
            total ^= _linear(view)
    return total


def _of_ends(data: U8, starts: I64, skipped: I64, least: int, most: int) -> int:
    """The same of the `most` bytes at each start but those `skipped`, which leave `least`."""
    total, step = 0, _CACHED // most
    for first in range(0, len(starts), step):
        rows = gather(data, starts[first : first + step], most)
        if least < most:
            rows &= _suffix_masks(most, most - least).take(skipped[first : first + step], axis=0)
        total ^= _linear(folded(np.bitwise_xor, rows).data)
    return total


@lru_cache(32)
def _suffix_masks(width: int, most: int) -> U8:
    """Rows of `width` bytes: in row `i`, up to `most`, so many zeros, then all bits set."""
    return ~prefix_masks(width)(np.arange(most + 1))
