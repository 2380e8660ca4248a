"""Compute CRC-64/XZ, and the XOR of many messages' CRCs without computing each CRC.

A CRC whose register starts at zero is linear over XOR, and leading zeros do not change it. The
messages can therefore be aligned at their ends and XORed, and one CRC computed over the result.
CRC-64/XZ starts with all bits set, which is equivalent to inverting a message's first eight bytes.
For a shorter message, the remaining inverted bytes stay in the register.
"""

from __future__ import annotations

from collections.abc import Iterable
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
# Longer messages are handled one by one, because the XOR buffer grows with the longest message.
_LONG = 1 << 15
_CACHED = 256 << 10
# Strings up to this length are read in windows of one size, which is a multiple of the step.
_SHORT, _WINDOW_STEP = 256, 16
_LONGEST_WINDOW = 1536


def crc64(data: bytes) -> int:
    """Return the 64-bit checksum of `data`, using the CRC-64/XZ algorithm.

    The reflected polynomial is 0xC96C5795D7870F42. The initial value and the final XOR are all
    ones.
    """
    return xz(data)


def xored_crcs(heads: U64, head_lengths: I64, tails: ByteStrings) -> int:
    """Return `crc64(s0) ^ crc64(s1) ^ ...` for one or more byte strings.

    The caller passes each string in two pieces, which saves joining them:
      heads         a matrix whose row `i` holds the first piece of string `i`, padded with
                    zeros to one or more 64-bit words
      head_lengths  the length in bytes of each first piece
      tails         the second piece of each string
    """
    lengths, total = head_lengths + tails.lengths, 0
    if int(lengths.max()) > _LONG:
        is_long = lengths > _LONG
        long = zip(heads[is_long], head_lengths[is_long], tails.take(is_long).views(), strict=True)
        for head, length, tail in long:
            total ^= xz(tail, xz(head.tobytes()[:length]))
        heads, lengths, tails = heads[~is_long], lengths[~is_long], tails.take(~is_long)
    if len(lengths):
        total ^= (
            _linear_crc_of_heads(heads, lengths)
            ^ _linear_crc_of_tails(tails)
            ^ _ONES * (len(lengths) & 1)
        )
    return total


def xored_crcs_of_one_length(xored_heads: bytes, tails: ByteStrings) -> int:
    """Return the XOR of the CRC-64 checksums of equally long strings, each a head plus a tail.

    This is a fast path of `xored_crcs`. All heads must have one length, and so must all `tails`.
    `xored_heads` is the bytewise XOR of all heads.
    """
    assert tails.width is not None
    total = _linear(xored_heads + bytes(tails.width)) ^ _linear_crc_of_tails(tails)
    # A CRC is its linear part XOR the CRC of as many zeros, which cancels out in pairs.
    return total ^ xz(bytes(len(xored_heads) + tails.width)) if len(tails) & 1 else total


def _linear(data: bytes | memoryview) -> int:
    """Return the linear CRC-64 of `data`: the CRC with an initial value of 0 and no final XOR."""
    return xz(data, _ONES) ^ _ONES


def _linear_crc_of_heads(heads: U64, lengths: I64) -> int:
    """Compute the part of the `xored_crcs` checksum that depends on each string's first piece.

    Row `i` of `heads` is the first piece of string `i`. `lengths[i]` is the length of the whole
    string, including its second piece.
    """
    # A CRC is linear, so the two pieces can be checksummed separately and the results XORed.
    # The second piece of each string counts as zeros here.
    longest, columns = int(lengths.max()), transposed(heads)
    if int(lengths.min()) == longest:
        words = np.bitwise_xor.reduce(columns, axis=1)
        words[0] ^= np.uint64(_ONES * (len(lengths) & 1))
        summed = words.tobytes().ljust(longest + _WORD, b"\0")
    else:
        summed = _xor_at_offsets(
            columns, longest - lengths, longest + _WORD * len(columns)
        ).tobytes()
    return _linear(summed[:longest]) ^ int.from_bytes(summed[longest : longest + _WORD], "little")


def _xor_at_offsets(columns: U64, starts: I64, size: int) -> U8:
    """Return a buffer in which many short byte strings are overlaid with XOR.

    String `j` is placed at offset `starts[j]`. Column `j` of the matrix `columns` holds that string
    as 64-bit words. The first 8 bytes of each string are inverted, as CRC-64/XZ does with its
    input.
    """
    counts = np.bincount(starts)
    places = counts.nonzero()[0]
    counts = counts[places]
    order = np.argsort(starts.astype(np.uint16), kind="stable")
    xored = np.bitwise_xor.reduceat(columns.take(order, axis=1), np.cumsum(counts) - counts, axis=1)
    xored[0] ^= (-(counts & 1)).view(np.uint64)
    # One word for each possible start byte; these words overlap in the result.
    words = np.zeros(size, "<u8")
    for number, column in enumerate(xored):
        words[_WORD * number :][places] ^= column
    summed = np.zeros(size + _WORD, np.uint8)
    for number, column in enumerate(words.view(np.uint8).reshape(size, _WORD).T):
        summed[number : number + size] ^= column
    return summed


def _linear_crc_of_tails(tails: ByteStrings) -> int:
    """Align the byte strings at their ends, XOR them together, and return the result's CRC-64.

    The CRC is computed with an initial value of 0 and no final XOR.
    """
    total = 0
    for index, least, most in _windows(tails):
        some = tails.take(index)
        if most is not None:
            # `most` bytes are read up to each string's end, which is impossible near the start of
            # the buffer.
            starts = some.starts + some.lengths - most
            fits = slice(None) if int(starts.min()) >= 0 else starts >= 0
            total ^= _linear_crc_of_suffixes(
                some.data, starts[fits], most - some.lengths[fits], least, most
            )
            if isinstance(fits, slice):
                continue
            some = some.take(~fits)
        for view in some.views():
            total ^= _linear(view)
    return total


def _windows(tails: ByteStrings) -> Iterable[tuple[I64 | slice, int, int | None]]:
    """Group byte strings by length, as (indexes, minimum length, maximum length) per group.

    Unlike `by_length`, this returns a single group if all strings are short or of similar length.

    One pass over the buffer in memory order is faster than one pass per group, even though it reads
    more bytes.
    """
    if tails.width is None and len(tails):
        longest = int(tails.lengths.max())
        most = longest + -longest % _WINDOW_STEP
        if 0 < longest <= _SHORT:
            return [(slice(None), 0, most)]
        least = int(tails.lengths.min()) // _WINDOW_STEP * _WINDOW_STEP
        if 0 < most <= min(2 * least, _LONGEST_WINDOW):
            return [(slice(None), least, most)]
    return by_length(tails)


def _linear_crc_of_suffixes(data: U8, starts: I64, skipped: I64, least: int, most: int) -> int:
    """Return the XOR of the CRC-64 checksums of many byte strings that are stored in `data`.

    The CRC has an initial value of 0 and no final XOR. Each string is the end of a window of `most`
    bytes in `data`.
      starts   the offset of each window in `data`
      skipped  the number of bytes in each window that come before the string
      least    a lower bound on the length of the strings
    """
    # Leading zeros do not change this CRC, and it is linear. So clear the bytes before each
    # string, XOR the windows together, and compute only one CRC.
    total, step = 0, _CACHED // most
    # The bytes that belong to every string need no mask. If they are many, they are read apart.
    masked = most - least if least >= _SHORT or least == most else most
    for first in range(0, len(starts), step):
        some, xored = starts[first : first + step], b""
        if masked:
            rows = gather(data, some, masked)
            rows &= _suffix_masks(masked, most - least).take(skipped[first : first + step], axis=0)
            xored = folded(np.bitwise_xor, rows).tobytes()
        if masked < most:
            xored += folded(np.bitwise_xor, gather(data, some + masked, most - masked)).tobytes()
        total ^= _linear(xored)
    return total


@lru_cache(32)
def _suffix_masks(width: int, most: int) -> U8:
    """Return a matrix whose row `i` is `i` zero bytes followed by 0xFF bytes, `width` in total.

    `i` runs from 0 to `most`. ANDing a byte string with row `i` clears its first `i` bytes.
    """
    return ~prefix_masks(width)(np.arange(most + 1))
