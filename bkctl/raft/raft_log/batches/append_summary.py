"""Reduces the append queue to the few items that decide the result of replaying it.

Nearly all items of a log are superseded, and replaying them one by one would take minutes. These
rules remove them in bulk. They change neither the needed data nor the errors of `batch_replay`:

    a Raft state    is dropped if the Region has a later one
    entries         that are not needed, and that lie between two others without a gap or an
                    overlap, are added to the item before them, which the one after them replaces
    a compaction    within the Region's entries is dropped if the next one goes at least as far

The last two rules apply only within a stretch: a part of a Region's history in which entries are
only appended and the Region is not cleaned.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from bkctl.codec.strings import I64, U64, Mask
from bkctl.raft.raft_log.batches.batch import CLEAN, COMPACT, ENTRIES, Item
from bkctl.raft.raft_log.batches.item_rows import (
    COUNT,
    KIND,
    PLACE,
    REGION,
    STATE,
    ItemRows,
    join_rows,
)

# Rows are reduced when this many have been added, or twice as many as remained the last time.
_STEP_ROWS = 200_000
# If more rows than this remain, they are set aside, so that the work stays linear.
_MAX_ROWS = 400_000
_ROW_SIZE = 8 * (PLACE + 1)


class AppendSummary:
    """The operations in Raft Engine's append files, without those that later ones supersede."""

    def __init__(self, keep_from: Mapping[int, int]) -> None:
        """Start empty; `keep_from` maps a Region ID to the first Raft index that is needed."""
        self._settled: list[ItemRows] = []
        self._parts: list[ItemRows] = []
        self.narrow(keep_from)

    @property
    def size(self) -> int:
        """The number of log items in the summary."""
        return sum(part.size for part in (*self._settled, *self._parts))

    def narrow(self, keep_from: Mapping[int, int]) -> None:
        """Raise the first needed Raft index of each Region to `keep_from`; it must not be lower."""
        # The last element stands for all other Regions, of which every entry is needed.
        pairs = [*sorted(keep_from.items()), ((1 << 64) - 1, 0)]
        self._region_ids, self._keep = np.array(pairs, np.uint64).T.copy()
        parts = [*self._settled, *self._parts]
        self._settled, self._parts, self._room = [], [], _STEP_ROWS
        while parts:
            self.add(parts.pop(0))

    def add(self, rows: ItemRows) -> None:
        """Add the next items of the Raft Engine log to the summary."""
        self._parts.append(rows)
        self._room -= rows.size
        if self._room < 0:
            self._reduce()

    def forget_before(self, place: int) -> None:
        """Remove the items before the log position `place`, whose files TiKV has purged."""
        for parts in (self._settled, self._parts):
            parts[:] = [part.take(np.flatnonzero(part.columns[PLACE] >= place)) for part in parts]

    def items(self) -> Iterator[tuple[Item, int]]:
        """Yield each log item with its batch's position, in log order within each Region."""
        self._reduce()
        for part in (*self._settled, *self._parts):
            yield from part.items()

    def packed(self) -> list[tuple[bytes, bytes]]:
        """Return the items in the form that `add_packed` takes."""
        self._reduce()
        parts = (*self._settled, *self._parts)
        return [(each.columns.tobytes(), each.strings.tobytes()) for each in parts]

    def add_packed(self, packed: Iterable[tuple[bytes, bytes]]) -> None:
        """Add the items of another summary, which has kept all entries that this one needs."""
        for columns, strings in packed:
            numbers = np.frombuffer(columns, np.uint64).reshape(
                PLACE + 1, len(columns) // _ROW_SIZE
            )
            self.add(ItemRows(numbers.copy(), np.frombuffer(strings, np.uint8)))

    def _reduce(self) -> None:
        if not self._parts:
            return
        rows = join_rows(self._parts)
        order = _by_region(rows.columns[REGION])
        regions, kinds = rows.columns[REGION][order], rows.columns[KIND][order]
        is_dropped = np.zeros(len(order), np.bool_)
        states = np.flatnonzero(kinds == STATE)
        is_dropped[states[:-1]] = _equals_next(regions[states])
        changes = np.flatnonzero(kinds <= COMPACT)
        is_dropped[changes] = self._superseded(rows.columns, order[changes])
        rows = rows.take(order[~is_dropped])
        if rows.size > _MAX_ROWS:
            self._settled.append(rows)
            self._parts, self._room = [], _STEP_ROWS
        else:
            self._parts, self._room = [rows], max(_STEP_ROWS, 2 * rows.size)

    def _superseded(self, columns: U64, changes: I64) -> Mask:
        """Return a mask of the Raft Engine log operations that later operations make redundant.

        `columns` describes the operations (see `ItemRows`). `changes` has the positions of the
        appends, compactions and cleans, grouped by Region, and the mask has one element for each.

        The entry count of a redundant append is added to the preceding append, in `columns`.
        """
        regions, kinds, indexes, counts, places = columns.take(changes, axis=1)
        ends = indexes + counts
        entries = np.flatnonzero(kinds == ENTRIES)
        begins = kinds == CLEAN
        begins[1:] |= ~_equals_next(regions)
        begins[entries[1:]] |= indexes[entries[1:]] != ends[entries[:-1]]
        stretches = np.cumsum(begins)
        is_dropped = np.zeros(len(changes), np.bool_)
        if len(entries) == 0:
            return is_dropped

        continues = _equals_next(stretches[entries])
        inner = entries[1:-1]
        is_dropped[inner] = (
            continues[:-1]
            & continues[1:]
            & (ends[inner] <= self._first_needed(regions[inner]))
            & (places[inner] != places[entries[2:]])
        )
        remaining = np.flatnonzero(~is_dropped[entries])
        extended, lasts = entries[remaining[:-1]], entries[remaining[1:] - 1]
        columns[COUNT][changes[extended]] = ends[lasts] - indexes[extended]

        compactions = np.flatnonzero(kinds == COMPACT)
        earlier, later = compactions[:-1], compactions[1:]
        newest = entries[np.maximum(0, np.searchsorted(entries, earlier) - 1)]
        is_dropped[earlier] = (
            (newest < earlier)
            & (stretches[newest] == stretches[later])
            & (indexes[earlier] <= np.minimum(ends[newest], indexes[later]))
        )
        return is_dropped

    def _first_needed(self, regions: U64) -> U64:
        found = np.searchsorted(self._region_ids, regions)
        needed: U64 = self._keep[found] * (self._region_ids[found] == regions)
        return needed


def _by_region(regions: U64) -> I64:
    """Return the positions of the rows in the order of their Region IDs; the sort is stable."""
    bits = len(regions).bit_length()
    if int(regions.max(initial=0)).bit_length() + bits > 63:
        return np.argsort(regions, kind="stable")
    # Sorting numbers is several times faster than sorting positions.
    keys = regions.view(np.int64) << bits | np.arange(len(regions))
    keys.sort()
    return keys & (1 << bits) - 1


def _equals_next(numbers: U64 | I64) -> Mask:
    equal: Mask = numbers[:-1] == numbers[1:]
    return equal
