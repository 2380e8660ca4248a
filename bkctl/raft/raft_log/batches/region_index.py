"""Indexes one Region's data in Raft Engine: its values, and the batches with its entries.

Entries are indexed as runs of consecutive entries in one batch. A run is two numbers, its first
index and its place (`pack_place`: the file and the batch's offset), and extends to the next run.
Memory use is thus proportional to the number of batches with needed entries. An entry's own offset
is read from its batch on demand.

Source: raft-engine's src/memtable.rs, MemTable.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator

RAFT_STATE_KEY = b"R"
_OFFSET_BITS = 40
_OFFSET_MASK = (1 << _OFFSET_BITS) - 1
# Dropped runs are removed from the arrays once there are this many and they are half of all runs.
_GARBAGE = 32

PackedTable = tuple[int, int, int, bytes | None, dict[bytes, bytes] | None, bytes, bytes]
"""A finished RegionTable as plain values."""


class HoleError(Exception):
    """A Region's log entries have a gap, so some entries were lost."""


def pack_place(slot: int, offset: int) -> int:
    """Pack the location of a Raft Engine log batch into one integer, called its "place".

    `slot` is the file's index in the list of log files, and `offset` is the batch's byte offset.
    """
    return slot << _OFFSET_BITS | offset


def split_place(place: int) -> tuple[int, int]:
    """Unpack the integer location of a log batch into its file index and byte offset."""
    return place >> _OFFSET_BITS, place & _OFFSET_MASK


class RegionTable:
    """An index of one Region's data in a Raft Engine log.

    It records which log batches hold the Raft entries `[first, end)`. It also holds the Region's
    key-value records, such as its Raft state.
    """

    __slots__ = (
        "_compacted",
        "_gone",
        "_keep",
        "_keeps_compacted",
        "_region_id",
        "_values",
        "end",
        "first",
        "places",
        "raft_state",
        "starts",
    )

    def __init__(
        self, region_id: int, keep: int | None = None, *, keeps_compacted: bool = True
    ) -> None:
        """Create an empty index of a Region's Raft log entries.

        - `keep`: the first Raft index that the caller needs. Earlier entries are dropped to save
          memory, unless they are in the newest log batch. None keeps all uncompacted entries.
        - `keeps_compacted`: whether to keep the needed entries even after a Raft log compaction.
        """
        self._region_id = region_id
        self._keep, self._keeps_compacted = keep, keeps_compacted
        self._compacted = 0
        self._gone = 0
        self._values: dict[bytes, bytes] | None = None
        self.raft_state: bytes | None = None
        self.first = self.end = 0
        self.starts, self.places = array("Q"), array("Q")

    def packed(self) -> PackedTable:
        """Return the finished index in the form that `unpacked` takes."""
        runs = self.starts[self._gone :].tobytes(), self.places[self._gone :].tobytes()
        return self.first, self.end, self._compacted, self.raft_state, self._values, *runs

    @classmethod
    def unpacked(cls, region_id: int, packed: PackedTable) -> RegionTable:
        """Return an index for reading, from the result of `packed`."""
        own = cls(region_id)
        own.first, own.end, own._compacted, own.raft_state, own._values, starts, places = packed
        own.starts.frombytes(starts)
        own.places.frombytes(places)
        return own

    def trim(self) -> None:
        """Free the memory that this index still uses for dropped Raft entries."""
        del self.starts[: self._gone], self.places[: self._gone]
        self._gone = 0

    @property
    def compacted(self) -> int:
        """The index below which TiKV has discarded entries, even if they are kept here."""
        return self._compacted

    def is_empty(self) -> bool:
        """Return whether the Region has neither entries nor values."""
        return self.first == self.end and self.raft_state is None and not self._values

    def append(self, first: int, count: int, place: int, *, hole_ok: bool) -> None:
        """Record that a Raft Engine log batch holds the Region's entries `[first, first + count)`.

        `place` encodes the batch's file and offset. The new entries replace existing entries from
        Raft index `first` on. If they leave a gap, raise HoleError, or drop all earlier entries if
        `hole_ok` is set.
        """
        places, keep = self.places, self._keep
        if keep is not None and first + count <= keep and first == self.end and len(places) == 1:
            # Fast path for entries that are not needed: they replace the only run.
            self.starts[0], places[0] = first, place
            self.first, self.end = first, first + count
            return
        self._make_room(first, hole_ok)
        if not places or places[-1] != place:
            self.starts.append(first)
            places.append(place)
        self.end = first + count
        self._drop_unneeded()

    def compact(self, index: int, *, all_of_them: bool = False) -> None:
        """Forget the Region's Raft entries below `index`, because TiKV compacted its log to there.

        If this object was created with `keep` and `keeps_compacted`, the entries from Raft index
        `keep` on are retained. Set `all_of_them` to forget those as well.
        """
        if self.first == self.end:
            return
        self._compacted = max(self._compacted, index)
        keeps = self._keep is not None and self._keeps_compacted and not all_of_them
        if keeps and index <= self.end:
            assert self._keep is not None
            index = min(index, self._keep)
        self._drop(index)

    def forget(self, index: int) -> None:
        """Forget the Region's Raft entries below `index`, even if they were needed."""
        self._drop(index)
        self.trim()

    def put(self, key: bytes, value: bytes) -> None:
        """Set one of the Region's key-value records in Raft Engine, such as its Raft state."""
        if key == RAFT_STATE_KEY:
            self.raft_state = value
        elif self._values is None:
            self._values = {key: value}
        else:
            self._values[key] = value

    def delete(self, key: bytes) -> None:
        """Delete one of the Region's key-value records, if it exists."""
        if key == RAFT_STATE_KEY:
            self.raft_state = None
        elif self._values is not None:
            self._values.pop(key, None)

    def get(self, key: bytes) -> bytes | None:
        """Return one of the Region's key-value records in Raft Engine, or None if absent."""
        if key == RAFT_STATE_KEY:
            return self.raft_state
        return None if self._values is None else self._values.get(key)

    def overlay(self, newer: RegionTable) -> None:
        """Merge a newer index of the same Region's Raft log into this one.

        This index comes from Raft Engine's rewrite queue, and `newer` from its append queue.
        """
        if newer.first != newer.end:
            self._make_room(newer.first, hole_ok=True)
            for start, _, place in newer.runs(newer.first, newer.end):
                self.starts.append(start)
                self.places.append(place)
            self.end = newer.end
            self._compacted = max(self._compacted, newer._compacted)
            self._drop_unneeded()
        if newer.raft_state is not None:
            self.raft_state = newer.raft_state
        for key, value in (newer._values or {}).items():
            self.put(key, value)

    def runs(self, low: int, high: int) -> Iterator[tuple[int, int, int]]:
        """Yield the log batches that hold the Region's Raft entries `[low, high)`.

        Each result is a tuple of the first index, the exclusive end index and the batch's location.
        """
        run = bisect_right(self.starts, low, self._gone) - 1
        while low < high:
            run_end = self.starts[run + 1] if run + 1 < len(self.starts) else self.end
            yield low, min(high, run_end), self.places[run]
            low, run = run_end, run + 1

    def _make_room(self, first: int, hole_ok: bool) -> None:
        """Forget the Raft entries that conflict with new entries starting at the index `first`.

        Normally, those are the entries from `first` on. If the new entries would leave a gap after
        the existing ones, forget all existing entries. Such a gap raises HoleError unless `hole_ok`
        is set or the existing entries were already compacted.
        """
        if first == self.end != self.first:
            return
        if self.first == self.end or first < self.first:
            self._clear(first)
        elif first > self.end:
            # A gap is legitimate if all kept entries were already compacted.
            if not hole_ok and self._compacted < self.end:
                raise HoleError(
                    f"the Raft log has a gap: the entries of Region {self._region_id} continue at "
                    f"{first}, but the previous entry is {self.end - 1}"
                )
            self._clear(first)
        else:
            cut = bisect_left(self.starts, first, self._gone)
            del self.starts[cut:], self.places[cut:]
            self._compacted = min(self._compacted, first)

    def _clear(self, first: int) -> None:
        self.first = self.end = first
        self._compacted = self._gone = 0
        del self.starts[:], self.places[:]

    def _drop_unneeded(self) -> None:
        keep = self._keep
        if keep is not None and self.first < keep:
            self._drop(min(keep, self.starts[-1]))

    def _drop(self, index: int) -> None:
        """Forget the Region's Raft entries whose Raft index is less than `index`."""
        if index <= self.first:
            return
        if index >= self.end:
            self._clear(self.end)
            return
        self.first = index
        self._gone = bisect_right(self.starts, index, self._gone) - 1
        if self._gone >= _GARBAGE and self._gone * 2 >= len(self.starts):
            self.trim()
