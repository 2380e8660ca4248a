"""Expand prefix-compressed keys, for all entries or only for those in a timestamp range.

An MVCC key ends with a timestamp, which can be read without expanding the key: its bytes are shared
only with another version of the same key, which has the same length.

    run        first key      second         third          fourth
    own bytes  aaaaaaaaTTTT   ........TTTT   .......bTTTT   ..........TT
    wanted     no             no             yes            no
    expanded   yes: the third key shares bytes of the first   no

This speeds up incremental backups, which scan all versions but need few of them.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import (
    I64,
    SLACK,
    U8,
    U64,
    ByteStrings,
    Mask,
    every,
    gather,
    prefix_masks,
    put,
)
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.sst.read.entry_offsets import EntryOffsets, Numbers

SUFFIX_SIZE = 8
# If more than this fraction of entries is selected, expanding all of them is as fast.
_WORTHWHILE = 0.5
# Indexed by n: a mask for the first n bytes of a suffix in memory order.
_FIRST_BYTES = np.array([(1 << 8 * count) - 1 for count in range(SUFFIX_SIZE + 1)], np.uint64)


class Suffixes(Struct, frozen=True):
    """A filter that selects MVCC keys by their timestamp suffix.

    A key matches if its last 8 bytes, read as a big-endian number, are in `[first, last]`.
    """

    first: int
    last: int

    def choose(self, data: U8, entries: EntryOffsets) -> Mask | None:
        """Return a mask of the SST block entries whose key has a matching MVCC timestamp.

        Return None if the timestamps cannot be read from the prefix-compressed keys, or if so many
        match that filtering would not save time.
        """
        suffixes = read_suffixes(data, entries)
        if suffixes is None:
            return None
        chosen: Mask = suffixes - np.uint64(self.first) <= np.uint64(self.last - self.first)
        chosen &= entries.is_there
        total = np.count_nonzero(entries.is_there)
        return chosen if np.count_nonzero(chosen) <= _WORTHWHILE * total else None


def read_suffixes(data: U8, entries: EntryOffsets) -> U64 | None:
    """Return the last 8 bytes (the MVCC timestamp) of each user key in SST blocks, as numbers.

    The prefix-compressed keys are not rebuilt. Return None if a user key is shorter than 8 bytes,
    or if it shares some of those bytes with a previous key of another length.
    """
    lengths, is_there = entries.key_lengths, entries.is_there
    at = (lengths - (TRAILER_SIZE + SUFFIX_SIZE)) * is_there
    counts = entries.shared - at
    shares = counts[1:] > 0
    if int(at.min()) < 0 or (shares & (lengths[1:] != lengths[:-1])).any():
        return None
    suffixes: U64 = every(data, SUFFIX_SIZE)[entries.keys + at].view("<u8")
    for step in (np.flatnonzero(shares.any(axis=1)) + 1).tolist():
        others = suffixes[step] ^ suffixes[step - 1]
        others &= _FIRST_BYTES.take(counts[step], mode="clip")
        suffixes[step] ^= others
    suffixes.byteswap(inplace=True)
    return suffixes


class SelectedEntries(Struct):
    """Records chosen from SST data blocks, in key order, with the keys' prefix compression undone.

    - `keys`: the full keys, one per row, padded to the same width.
    - `cells`: where each record's offset and lengths are in the flattened `EntryOffsets` matrices.
    - `shared`: for each key, a number of leading bytes known to equal those of the previous key.
    """

    keys: U8
    cells: I64
    shared: Numbers


def unfold_all(data: U8, entries: EntryOffsets, width: int) -> SelectedEntries:
    """Rebuild the full keys of all prefix-compressed entries in the SST blocks in `data`.

    `entries` locates the entries, and `width` is the length of the longest key.
    """
    steps, runs = entries.shared.shape
    # Fetch in memory order, which the CPU prefetches.
    fetched = every(data, width)[entries.keys.T.ravel()].reshape(runs, steps).T.ravel()
    keys = fetched.view(np.uint8).reshape(-1, width)
    _unfold(keys, entries.shared.ravel(), range(0, steps * runs, runs), [runs] * steps)
    cells = entries.cells()
    return SelectedEntries(keys.take(cells, axis=0).ravel(), cells, entries.shared.take(cells))


def unfold_chosen(data: U8, entries: EntryOffsets, chosen: Mask, width: int) -> SelectedEntries:
    """Rebuild the full keys of some prefix-compressed entries in the SST blocks in `data`.

    `entries` locates all entries, the mask `chosen` selects those to rebuild, and `width` is the
    length of the longest key.
    """
    needed = _needed(entries.shared, chosen)
    steps, runs = needed.shape
    counts = np.count_nonzero(needed, axis=0)
    # Order by position within the run, with the runs that have more needed entries first.
    order = np.argsort((-counts).astype(np.int16), kind="stable")
    rank = np.empty_like(order)
    rank[order] = np.arange(runs)
    sizes = runs - np.cumsum(np.bincount(counts))[:-1]
    firsts = np.cumsum(sizes) - sizes
    run = np.repeat(np.arange(runs), counts)
    number = np.arange(len(run)) - np.repeat(np.cumsum(counts) - counts, counts)
    cells = (np.flatnonzero(needed.T) - run * steps) * runs + run
    slots = firsts[number] + rank[run]
    cell_of = np.empty_like(cells)
    cell_of[slots] = cells
    shared = np.take(entries.shared, cell_of)
    keys = gather(data, np.take(entries.keys, cell_of), width)
    _unfold(keys, shared, firsts.tolist(), sizes.tolist())
    index = np.flatnonzero(np.take(chosen, cells))
    if not len(index):
        return SelectedEntries(np.empty(0, np.uint8), index, index)
    slots = slots[index]
    # Two selected keys share at least the minimum prefix of all entries between them.
    after_previous = np.concatenate(([0], index[:-1] + 1))
    common = np.minimum.reduceat(np.take(entries.shared, cells[: index[-1] + 1]), after_previous)
    return SelectedEntries(
        keys.view(f"V{width}").ravel()[slots].view(np.uint8), cells[index], common
    )


def unfold_unpadded(data: U8, entries: EntryOffsets, cells: I64) -> ByteStrings:
    """Rebuild the full keys of all entries without padding, and return those at `cells`.

    This is slower than `unfold_all`, but a long key does not make the others take more memory.
    """
    lengths, shared = entries.key_lengths.astype(np.int64), entries.shared.astype(np.int64)
    starts = lengths.cumsum().reshape(lengths.shape) - lengths
    keys = np.empty(int(lengths.sum()) + len(SLACK), np.uint8)
    for step, (at, known) in enumerate(zip(starts, shared, strict=True)):
        put(keys, at, ByteStrings(keys, starts[step - 1], known))  # nothing in the first step
        put(keys, at + known, ByteStrings(data, entries.keys[step] + known, lengths[step] - known))
    return ByteStrings(keys, starts.take(cells), lengths.take(cells))


def _unfold(keys: U8, shared: Numbers, firsts: Sequence[int], sizes: Sequence[int]) -> None:
    """Undo prefix compression in the matrix `keys`, which has one key per row, in place.

    `shared` is the number of leading bytes that each key lacks. The rows form groups: group 0 has
    the first key of every restart interval, group 1 the second key, and so on. Group `i` starts at
    row `firsts[i]` and has `sizes[i]` rows.
    """
    masks = prefix_masks(keys.shape[1])
    for before, first, size in zip(firsts, firsts[1:], sizes[1:], strict=False):
        here = keys[first : first + size]
        others = here ^ keys[before : before + size]
        others &= masks(shared[first : first + size])
        here ^= others


def _needed(shared: Numbers, chosen: Mask) -> Mask:
    """Return a mask of the block entries that are needed to rebuild the `chosen` keys.

    Keys are prefix-compressed, so this includes the earlier entries that supply their prefixes.
    """
    needed = np.empty_like(chosen)
    wanted = np.zeros_like(shared[0])
    for step in range(len(chosen) - 1, -1, -1):
        own = shared[step]
        needed[step] = chosen[step] | (own < wanted)
        wanted = np.where(needed[step], own, wanted)
    return needed
