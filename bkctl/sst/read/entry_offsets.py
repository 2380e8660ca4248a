"""Locate the entries of many data blocks at once, without a Python loop per record.

Each restart point of a block starts a run of entries (usually 16) that ends at the next restart
point. Runs are independent, so one step reads the first entry of every run of every block, the next
step the second entries, and so on. The checks are the same as for a single block.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec import Struct

from bkctl.codec.strings import I64, U8, Mask
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.sst.read.uncompressed_blocks import PlainBlocks

_MAX_RUN = 1024
_FEW_CELLS = 1 << 16
_HASH_INDEX_BIT = 1 << 31
_MAX_HASH_INDEXED = 1 << 16
_MAX_VARINT = 5
_MORE = 0x80
_SHORT_HEADER = 3
# Indexed by the second byte of a value length: its contribution, plus one for the byte itself.
_LONGER = (np.arange(256, dtype=np.int32) << 7) + (1 - _MORE)

Numbers = npt.NDArray[np.signedinteger[Any]]
"""An integer array of the narrowest sufficient type, to reduce memory traffic."""


class EntryOffsets(Struct):
    """The positions and lengths of the keys and values in many SST data blocks.

    The fields are matrices. Each column is one restart interval, which is a group of entries that
    starts with a complete key. Row `i` holds the `i`-th entry of every interval.

    - `shared`: the number of leading bytes that each key takes from the previous key.
    - `key_lengths`, `value_lengths`: the full length of each key and value.
    - `keys`: the buffer offset at which each key would start if it were stored in full. The
      value follows the key.
    """

    is_there: Mask
    """Which cells hold an entry; the lengths in other cells are 0."""
    shared: Numbers
    key_lengths: Numbers
    keys: I64
    value_lengths: Numbers

    def cells(self) -> I64:
        """Return each record's position in this object's flattened matrices, in key order.

        For example, `self.key_lengths.ravel()[self.cells()]` lists the key length of every record.
        """
        steps, runs = self.is_there.shape
        by_runs = np.arange(steps * runs).reshape(steps, runs).T.ravel()
        cells: I64 = by_runs[self.is_there.T.ravel()]
        return cells


def find_runs(blocks: PlainBlocks) -> tuple[I64, I64]:
    """Return the start and end offsets of every restart interval in the data blocks.

    A restart interval is the sequence of entries from one restart point to the next.
    """
    data, sizes = blocks.data, np.array(blocks.sizes, np.int64)
    u32 = np.ndarray((len(data) - 3,), "<u4", data, 0, (1,))
    ends = blocks.start + np.cumsum(sizes)
    starts = ends - sizes
    if (sizes < 8).any():
        raise CorruptionError("the SST file is corrupt: a data block is too short to be valid")
    counts = u32[ends - 4].astype(np.int64)
    entries_end = ends - 4
    hashed = (counts >= _HASH_INDEX_BIT) & (sizes <= _MAX_HASH_INDEXED)
    if hashed.any():
        counts[hashed] -= _HASH_INDEX_BIT
        at = entries_end[hashed]
        entries_end[hashed] = at - 2 - (u32[at - 2] & 0xFFFF)
    restarts = entries_end - 4 * counts
    if (counts == 0).any() or (restarts <= starts).any():
        raise CorruptionError("the SST file is corrupt: a block's restart points do not fit in it")
    block_of_run = np.repeat(np.arange(len(sizes)), counts)
    first_runs = np.cumsum(counts) - counts
    number_in_block = np.arange(len(block_of_run)) - first_runs[block_of_run]
    run_starts = starts[block_of_run] + u32[restarts[block_of_run] + 4 * number_in_block]
    run_stops = np.empty_like(run_starts)
    run_stops[:-1] = run_starts[1:]
    run_stops[first_runs + counts - 1] = restarts
    if (run_starts[first_runs] != starts).any() or (run_starts >= run_stops).any():
        raise CorruptionError(
            "the SST file is corrupt: a block's restart points do not match its entries"
        )
    return run_starts, run_stops


def find_entries(data: U8, starts: I64, stops: I64) -> EntryOffsets:
    """Parse the entry headers in the restart intervals that span `starts` to `stops` in `data`.

    Raise CorruptionError if a key or value length is invalid.
    """
    entries = _short_entries(data, starts, stops) or _any_entries(data, starts, stops)
    shared, key_lengths = entries.shared, entries.key_lengths
    too_short = (key_lengths < TRAILER_SIZE) & entries.is_there
    if too_short.any() or shared[0].any() or (shared[1:] > key_lengths[:-1]).any():
        raise CorruptionError(
            "the SST file is corrupt: a block entry's lengths are inconsistent with its key or "
            "the previous key"
        )
    return entries


def _short_entries(data: U8, starts: I64, stops: I64) -> EntryOffsets | None:
    """Find the key and value lengths of all entries in SST data blocks; a fast path for small ones.

    `starts` and `stops` are the offsets in `data` at which each restart interval begins and ends.
    Return None if an entry's three lengths take more than four bytes, which happens for long keys
    and for values of 16 KiB or more.
    """
    # NumPy gathers four single bytes faster than one unaligned integer.
    second, third, fourth = data[1:], data[2:], data[3:]
    position, no_high = starts, np.zeros(len(starts), np.uint8)
    steps: list[tuple[I64, U8, U8, U8, U8]] = []
    # All intervals are parsed in parallel. One that has no more entries stays at its end offset,
    # and the bytes read there are masked out afterwards. Usually all intervals have the same number
    # of entries, which is a power of two.
    for step in range(1, _MAX_RUN + 1):
        shared, unshared, low = data.take(position), second.take(position), third.take(position)
        is_long = low >= _MORE
        high = fourth.take(position) if np.count_nonzero(is_long) else None
        steps.append((position, shared, unshared, low, no_high if high is None else high))
        if step == 1 and _need_more(*steps[0][1:]):
            return None
        if high is None:
            # The sum fits in a byte unless the header is longer, which is detected afterwards.
            position = position + (low + unshared)
        else:
            advance = _LONGER.take(high)
            advance *= is_long
            advance += low
            advance += unshared
            position = position + advance
        position += _SHORT_HEADER
        np.minimum(position, stops, out=position)
        if step & (step - 1) == 0:
            if not (position < stops).any():
                break
            if 2 * step * len(starts) > _most_cells(data):
                return None
    else:
        return None
    positions, *heads = map(np.array, zip(*steps, strict=True))
    return _decode_short_headers(positions, heads, stops)


def _decode_short_headers(positions: I64, heads: list[U8], stops: I64) -> EntryOffsets | None:
    """Decode the key and value lengths of SST block entries whose headers fit in four bytes.

    `positions` holds the entries' offsets, `heads` holds one array for each of their first four
    bytes, and `stops` holds the end of each restart interval. Return None if any header is longer.
    """
    is_there = positions < stops
    for byte in heads:
        byte *= is_there
    if _need_more(*heads):
        return None
    shared, unshared, low, high = (byte.astype(np.int16) for byte in heads)
    is_longer = low >> 7
    value_lengths = (low & 0x7F) + (high << 7) * is_longer
    header_sizes = (is_longer + _SHORT_HEADER) * is_there
    # No run ended early, so none overran if the sizes add up to the expected total.
    sizes = header_sizes + unshared + value_lengths
    if sizes.sum(dtype=np.int64) != (stops - positions[0]).sum():
        raise CorruptionError(_PAST_ITS_BLOCK)
    positions += header_sizes - shared
    return EntryOffsets(is_there, shared, shared + unshared, positions, value_lengths)


def _need_more(shared: U8, unshared: U8, low: U8, high: U8) -> bool:
    """Return whether any SST block entry needs more than four bytes to encode its three lengths.

    The arguments hold the first, second, third and fourth byte of every entry. In a small entry,
    those are the shared key length, the unshared key length, and one or two bytes of value length.
    """
    return int((shared | unshared | low & high).max()) >= _MORE


def _any_entries(data: U8, starts: I64, stops: I64) -> EntryOffsets:
    """Find the key and value lengths of SST block entries of any size.

    This is slower than `_short_entries`.
    """
    position, runs = starts, np.arange(len(starts))
    steps: list[tuple[I64, ...]] = []
    while len(runs):
        if len(steps) == _MAX_RUN:
            raise CorruptionError(_TOO_LONG)
        if (len(steps) + 1) * len(starts) > _most_cells(data):
            raise CorruptionError(
                "the SST file is corrupt or has an unusual block layout: the restart intervals "
                "(groups of keys) of its data blocks differ too much in length for bkctl's fast "
                "reader"
            )
        shared, tails = varints(data, position)
        unshared, tails = varints(data, tails)
        value_lengths, tails = varints(data, tails)
        position = tails + unshared + value_lengths
        if (position > stops).any():
            raise CorruptionError(_PAST_ITS_BLOCK)
        steps.append((runs, shared, shared + unshared, tails - shared, value_lengths))
        more = np.flatnonzero(position < stops)
        position, stops, runs = position[more], stops[more], runs[more]
    shape = len(steps), len(starts)
    is_there = np.zeros(shape, np.bool_)
    matrices = [np.zeros(shape, np.int64) for _ in steps[0][1:]]
    for number, (runs, *columns) in enumerate(steps):
        is_there[number, runs] = True
        for matrix, column in zip(matrices, columns, strict=True):
            matrix[number, runs] = column
    return EntryOffsets(is_there, *matrices)


_TOO_LONG = (
    f"the SST file is corrupt or unsupported: a data block has more than {_MAX_RUN} entries "
    "between restart points"
)
_PAST_ITS_BLOCK = (
    "the SST file is corrupt: an entry's lengths run past its block, or the next restart point"
)


def _most_cells(data: U8) -> int:
    """Return the largest matrix size (rows times columns) allowed for decoding the blocks `data`.

    The decoder uses one column per restart interval and one row per entry of the longest interval.
    The limit prevents a single very long interval from wasting memory.
    """
    return max(len(data) // 4, _FEW_CELLS)


def varints(data: U8, pos: I64, limit: int = _MAX_VARINT) -> tuple[I64, I64]:
    """Decode varints of at most `limit` bytes at `pos`; return them and their end positions."""
    byte = data[pos].astype(np.int64)
    numbers, ends = byte & 0x7F, pos + 1
    more = np.flatnonzero(byte >= 0x80)
    shift = 7
    while len(more):
        if shift >= 7 * limit:
            raise CorruptionError(
                f"the file is corrupt: invalid block entry: a varint of more than {limit} bytes"
            )
        byte = data[ends[more]].astype(np.int64)
        numbers[more] |= (byte & 0x7F) << shift
        ends[more] += 1
        more = more[byte >= 0x80]
        shift += 7
    return numbers, ends
