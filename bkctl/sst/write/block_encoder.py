"""Makes data blocks of records given as columns: what `columns` undoes, without a loop a record.

Where every entry goes is worked out first; then headers, key tails and values are put there, all
those of one length in one indexing operation. `blocks` shows the format.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import common_with_previous
from bkctl.codec.strings import I64, U8, ByteStrings, as_scalars, every, put
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE

RESTART_INTERVAL = 16
# Sequence number 0, kind 1 (a value): what a file made to be ingested has behind each key.
PLAIN_TRAILER = b"\x01" + bytes(TRAILER_SIZE - 1)
_U32_SIZE = 4
_HEADER_SIZE = 4


class EncodedBlocks(Struct):
    """Plain blocks in one buffer: block `i` is `data[bounds[i] : bounds[i + 1]]`.

    `last_rows[i]` is the number of the last record in it.
    """

    data: U8
    bounds: list[int]
    last_rows: I64


def encode_blocks(
    keys: ByteStrings,
    values: Sequence[ByteStrings],
    block_size: int,
    breaks: I64 | None = None,
    spare: int = 0,
) -> EncodedBlocks:
    """Lay records, at least one, out in blocks of about `block_size` bytes.

    Their values come in pieces, one behind the other, which are copied to their places at once.
    Records at `breaks`, which ascend, begin a block in any case. Before the first block there are
    `spare` bytes for each. Raises CorruptionError where keys do not ascend.
    """
    count = len(keys)
    value_lengths = np.concatenate([piece.lengths for piece in values])
    shared = _shared(keys)
    # A first estimate, in which restart points are spread over all entries.
    sizes = keys.lengths - shared + value_lengths + (TRAILER_SIZE + _HEADER_SIZE)
    restart_cost = (int(shared.sum()) // count + _U32_SIZE) // RESTART_INTERVAL + 1
    firsts = _first_rows(np.cumsum(sizes + restart_cost), block_size, breaks)
    counts = np.diff(firsts, append=count)
    in_block = np.arange(count) - np.repeat(firsts, counts)
    restarts = np.flatnonzero(in_block & RESTART_INTERVAL - 1 == 0)
    shared[restarts] = 0
    tails = keys.lengths - shared
    numbers = (shared, tails + TRAILER_SIZE, value_lengths)
    sizes = sum(map(_varint_sizes, numbers)) + tails + TRAILER_SIZE + value_lengths
    # Behind its entries a block has its restart points and their count.
    footers = _U32_SIZE * (1 + (counts + RESTART_INTERVAL - 1) // RESTART_INTERVAL)
    block_sizes = np.add.reduceat(sizes, firsts) + footers
    bounds = np.cumsum(np.concatenate(([spare * len(firsts)], block_sizes)))
    extra = np.cumsum(footers) - footers + bounds[0]
    starts = np.cumsum(sizes) - sizes + np.repeat(extra, counts)
    data = np.empty(int(bounds[-1]), np.uint8)
    at = _put_headers(data, starts, *numbers)
    _put_tails(data, at, ByteStrings(keys.data, keys.starts + shared, tails), value_lengths)
    at += tails
    trailer = np.frombuffer(PLAIN_TRAILER, f"V{TRAILER_SIZE}")
    every(data, TRAILER_SIZE)[at] = trailer[0]
    at += TRAILER_SIZE
    for piece in values:
        put(data, at[: len(piece)], piece)
        at = at[len(piece) :]
    _put_restarts(data, starts, restarts, firsts, bounds, footers)
    return EncodedBlocks(data, bounds.tolist(), firsts + counts - 1)


def encode_index(keys: ByteStrings, offsets: I64, sizes: I64) -> bytes:
    """An index block: the last key of each block, one at least, and where the block lies.

    All entries are restart points, and tell no lengths of their values.
    """
    parts = [np.zeros(len(keys), np.int64), keys.lengths, offsets, sizes]
    header, place = (sum(map(_varint_sizes, pair)) for pair in (parts[:2], parts[2:]))
    entry_sizes = header + keys.lengths + place
    ends = np.cumsum(entry_sizes)
    starts = ends - entry_sizes
    total = int(ends[-1])
    data = np.empty(total + _U32_SIZE * (len(keys) + 1), np.uint8)
    at = _put_varints(data, _put_varints(data, starts, parts[0]), parts[1])
    put(data, at, keys)
    _put_varints(data, _put_varints(data, at + keys.lengths, offsets), sizes)
    data[total:].view("<u4")[:] = np.append(starts, len(keys))
    return data.tobytes()


def _put_tails(data: U8, at: I64, tails: ByteStrings, value_lengths: I64) -> None:
    """Write what keys do not share, before trailers and values are written behind it.

    Where those have room for it, as many bytes are taken of all as of the longest: in one step.
    """
    width = int(tails.lengths.max())
    if width and width <= int((tails.lengths + value_lengths).min()) + TRAILER_SIZE:
        # Behind the last ones in their buffer there is not so much.
        last = len(tails.data) - width
        every(data, width)[at] = every(tails.data, width)[np.minimum(tails.starts, last)]
        others = np.flatnonzero(tails.starts > last)
        at, tails = at[others], tails.take(others)
    if len(tails):
        put(data, at, tails)


def _shared(keys: ByteStrings) -> I64:
    """How many bytes each key has in common with the one before it, at their beginnings."""
    if keys.common is None:
        keys = keys.slice(0, len(keys))
        keys.common = common_with_previous(keys, keys.padded())
    if not (ascends := keys.ascends()).all():
        key = keys[int(ascends.argmin()) + 1]
        raise CorruptionError(f"keys are out of order at {key.hex().upper() or 'an empty one'}")
    shared = np.zeros(len(keys), np.int64)
    np.minimum(keys.common[1:], keys.shorter(), out=shared[1:])
    return shared


def _first_rows(ends: I64, block_size: int, breaks: I64 | None) -> I64:
    """The first record of each block: as many as fit into the size, and at least one."""
    firsts, row, base = [], 0, 0
    listed = ends.data
    for stop in (*([] if breaks is None else breaks.tolist()), len(listed)):
        while row < stop:
            firsts.append(row)
            row = max(bisect_right(listed, base + block_size, row, stop), row + 1)
            base = listed[row - 1]
    return np.array(firsts)


def _varint_sizes(numbers: I64) -> U8:
    sizes = np.ones(len(numbers), np.uint8)
    top = int(numbers.max())
    for bits in range(7, top.bit_length(), 7):
        sizes += numbers >= 1 << bits
    return sizes


def _put_headers(data: U8, at: I64, shared: I64, unshared: I64, lengths: I64) -> I64:
    """Write the three numbers before each entry; returns the positions behind them."""
    if max(int(shared.max()), int(unshared.max())) < 1 << 7 and int(lengths.max()) < 1 << 14:
        # At most four bytes: a fourth that is none of the header's is written over afterwards.
        is_longer = (lengths >= 1 << 7).view(np.uint8)
        headers = np.empty((len(at), _U32_SIZE), np.uint8)
        headers[:, 0], headers[:, 1] = shared, unshared
        headers[:, 2], headers[:, 3] = lengths.astype(np.uint8) | is_longer * 0x80, lengths >> 7
        every(data, _U32_SIZE)[at] = as_scalars(headers, "V")
        return at + (is_longer + 3)
    for number in (shared, unshared, lengths):
        at = _put_varints(data, at, number)
    return at


def _put_varints(data: U8, at: I64, numbers: I64) -> I64:
    """Write varints; returns the positions behind them."""
    behind = at + 1
    more = np.flatnonzero(numbers >= 0x80)
    data[at] = numbers & 0x7F
    rest, at = numbers[more], at[more]
    while len(more):
        data[at] |= 0x80
        rest, at = rest >> 7, at + 1
        data[at] = rest & 0x7F
        behind[more] += 1
        longer = rest >= 0x80
        more, rest, at = more[longer], rest[longer], at[longer]
    return behind


def _put_restarts(
    data: U8, starts: I64, restarts: I64, firsts: I64, bounds: I64, footers: I64
) -> None:
    """Write each block's restart points and their count behind its entries."""
    block_of = np.searchsorted(firsts, restarts, side="right") - 1
    first_restarts = np.searchsorted(restarts, firsts)
    number = np.arange(len(restarts)) - first_restarts[block_of]
    ends = bounds[1:]
    at = (ends - footers)[block_of] + _U32_SIZE * number
    offsets = starts[restarts] - bounds[:-1][block_of]
    places = every(data, _U32_SIZE)
    places[at] = offsets.astype("<u4").view(f"V{_U32_SIZE}")
    places[ends - _U32_SIZE] = (footers // _U32_SIZE - 1).astype("<u4").view(f"V{_U32_SIZE}")
