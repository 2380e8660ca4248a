"""Unfolds the keys of entries: of all, or only of those whose versions are wanted.

Keys of versions end with a timestamp, which can be read without the rest of them: a key shares
bytes of it only with another version of itself, which is as long.

    run        first key      second         third          fourth
    own bytes  aaaaaaaaTTTT   ........TTTT   .......bTTTT   ..........TT
    wanted     no             no             yes            no
    unfolded   yes: what the third shares is the first's    no

An incremental backup that reads all there is wants few of the versions.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U8, U64, Mask, every, gather, prefix_masks
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.sst.read.entry_offsets import Entries, Numbers

SUFFIX_SIZE = 8
# Where more of the entries than that are chosen, unfolding all of them costs no more.
_WORTHWHILE = 0.5
# By their count, a mask of the first bytes of a suffix as it lies in memory.
_FIRST_BYTES = np.array([(1 << 8 * count) - 1 for count in range(SUFFIX_SIZE + 1)], np.uint64)


class Suffixes(Struct, frozen=True):
    """User keys whose last 8 bytes, as a number, lie in `[first, last]`."""

    first: int
    last: int

    def choose(self, data: U8, entries: Entries) -> Mask | None:
        """Which entries have such keys; None where that is not worth leaving the others out."""
        suffixes = read_suffixes(data, entries)
        if suffixes is None:
            return None
        chosen: Mask = suffixes - np.uint64(self.first) <= np.uint64(self.last - self.first)
        chosen &= entries.is_there
        total = np.count_nonzero(entries.is_there)
        return chosen if np.count_nonzero(chosen) <= _WORTHWHILE * total else None


def read_suffixes(data: U8, entries: Entries) -> U64 | None:
    """The last 8 bytes of user keys, as numbers.

    None where one is shorter, or shares some of those with a key of another length.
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
    """Chosen records in order: their keys, `width` bytes each, and where matrices have the rest.

    `shared` is what each has in common with the one before, or less.
    """

    keys: U8
    cells: I64
    shared: Numbers


def unfold_all(data: U8, entries: Entries, width: int) -> SelectedEntries:
    """Unfold the keys of all entries, `width` bytes at most."""
    steps, runs = entries.shared.shape
    # Fetched in the order in which they lie: the processor foresees that.
    fetched = every(data, width)[entries.keys.T.ravel()].reshape(runs, steps).T.ravel()
    keys = fetched.view(np.uint8).reshape(-1, width)
    _unfold(keys, entries.shared.ravel(), range(0, steps * runs, runs), [runs] * steps)
    cells = entries.cells()
    return SelectedEntries(keys.take(cells, axis=0).ravel(), cells, entries.shared.take(cells))


def unfold_chosen(data: U8, entries: Entries, chosen: Mask, width: int) -> SelectedEntries:
    """Unfold the keys of chosen entries, `width` bytes at most."""
    needed = _needed(entries.shared, chosen)
    steps, runs = needed.shape
    counts = np.count_nonzero(needed, axis=0)
    # The first ones of all runs, the second ones, and so on; runs that have more come first.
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
    # What all between two of them have in common, they have, too.
    behind = np.concatenate(([0], index[:-1] + 1))
    common = np.minimum.reduceat(np.take(entries.shared, cells[: index[-1] + 1]), behind)
    return SelectedEntries(
        keys.view(f"V{width}").ravel()[slots].view(np.uint8), cells[index], common
    )


def _unfold(keys: U8, shared: Numbers, firsts: Sequence[int], sizes: Sequence[int]) -> None:
    """Give keys the bytes they share: each stretch those of the stretch before, one for one."""
    masks = prefix_masks(keys.shape[1])
    for before, first, size in zip(firsts, firsts[1:], sizes[1:], strict=False):
        here = keys[first : first + size]
        others = here ^ keys[before : before + size]
        others &= masks(shared[first : first + size])
        here ^= others


def _needed(shared: Numbers, chosen: Mask) -> Mask:
    """The chosen entries, and those before them in their runs that have bytes they share."""
    needed = np.empty_like(chosen)
    wanted = np.zeros_like(shared[0])
    for step in range(len(chosen) - 1, -1, -1):
        own = shared[step]
        needed[step] = chosen[step] | (own < wanted)
        wanted = np.where(needed[step], own, wanted)
    return needed
