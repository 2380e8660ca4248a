"""Key ranges and sets of them.

A range is `[start_key, end_key)`, and an empty end key is unbounded. The keys are raw user keys,
unless the code that holds the range says that they are encoded keys or data keys.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec import Struct

from bkctl.codec.text.json_struct import Hex
from bkctl.user_data import private, private_key

_Interval = tuple[bytes, bytes | None]
_SPARSE = 16


class KeyRange(Struct, frozen=True):
    """A range of keys `[start_key, end_key)`; an empty end key is unbounded."""

    start_key: Hex
    end_key: Hex

    def to_json_dict(self) -> dict[str, object]:
        """Return both keys as a JSON object, in upper-case hexadecimal."""
        return {"start_key": self.start_key.hex().upper(), "end_key": self.end_key.hex().upper()}


class KeySet(Struct, frozen=True):
    """A set of keys, stored as sorted key ranges that neither overlap nor touch."""

    ranges: tuple[KeyRange, ...]

    @classmethod
    def of(cls, ranges: Iterable[KeyRange]) -> KeySet:
        """Return the union of `ranges`, which may overlap or be empty."""
        return cls(tuple(_ranges(_joined(sorted(_intervals(ranges), key=_start)))))

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __or__(self, other: KeySet) -> KeySet:
        return KeySet.of((*self.ranges, *other.ranges))

    def __sub__(self, other: KeySet) -> KeySet:
        if not self.ranges:
            return self
        holes = other._near(self.span)
        if len(holes.ranges) > _SPARSE * len(self.ranges) > _SPARSE:
            # A few distant ranges, such as a table's meta keys and rows, touch few of the holes.
            parts = (KeySet((each,)) - holes for each in self.ranges)
            return KeySet(tuple(keys for part in parts for keys in part.ranges))
        return KeySet(tuple(_ranges(_without(_intervals(self.ranges), holes))))

    def __and__(self, other: KeySet) -> KeySet:
        smaller, larger = (self, other) if len(self.ranges) <= len(other.ranges) else (other, self)
        return smaller - (smaller - larger)

    def __contains__(self, raw_key: bytes) -> bool:
        after = bisect_right(self.ranges, raw_key, key=_range_start)
        return after > 0 and (not (end := self.ranges[after - 1].end_key) or raw_key < end)

    @property
    def span(self) -> KeyRange:
        """The smallest range that contains the set, which must not be empty."""
        return KeyRange(self.ranges[0].start_key, self.ranges[-1].end_key)

    def within(self, keys: KeyRange) -> KeySet:
        """Return the keys of this set that are in the key range `keys`."""
        return self._near(keys) & KeySet.of([keys])

    def _near(self, keys: KeyRange) -> KeySet:
        """Return the ranges that may overlap `keys`, using binary search."""
        first = max(0, bisect_right(self.ranges, keys.start_key, key=_range_start) - 1)
        last = len(self.ranges)
        if keys.end_key:
            last = bisect_left(self.ranges, keys.end_key, key=_range_start)
        return KeySet(self.ranges[first:last])

    def has(self, keys: KeyRange) -> bool:
        """Return whether the set contains the entire key range, using binary search."""
        number = bisect_right(self.ranges, keys.start_key, key=_range_start) - 1
        if number < 0:
            return False
        end = self.ranges[number].end_key
        return not end or (bool(keys.end_key) and keys.end_key <= end)

    def meets(self, keys: KeyRange) -> bool:
        """Return whether the set overlaps the key range, using binary search."""
        end = len(self.ranges)
        if keys.end_key:
            end = bisect_left(self.ranges, keys.end_key, key=_range_start)
        last = self.ranges[end - 1].end_key if end else keys.start_key
        return bool(end) and (not last or last > keys.start_key)

    def __str__(self) -> str:
        """Format the first few ranges for a one-line message."""
        formatted = list(map(_format_range, self.ranges[:_MAX_FORMATTED_RANGES]))
        more = len(self.ranges) - len(formatted)
        return ", ".join(formatted) + (f" and {more} more" if more else "")


_MAX_FORMATTED_RANGES, _MIN_FORMATTED_BYTES = 3, 19
ALL_KEYS = KeySet((KeyRange(b"", b""),))
NO_KEYS = KeySet(())


def _start(interval: _Interval) -> bytes:
    return interval[0]


def _range_start(keys: KeyRange) -> bytes:
    return keys.start_key


def _format_range(keys: KeyRange) -> str:
    """Format a range in hexadecimal. Long keys are cut, but only after they differ."""
    ends = keys.start_key, keys.end_key
    shared = next(
        (n for n, (a, b) in enumerate(zip(*ends, strict=False)) if a != b), min(map(len, ends))
    )
    size = max(_MIN_FORMATTED_BYTES, shared + 8)
    start, end = (
        private_key(each)
        if len(each) <= size + 1
        else private(each[:size].hex().upper() + "…", has_keys=True)
        for each in ends
    )
    return f"[{start}, {end})"


def _intervals(ranges: Iterable[KeyRange]) -> Iterator[_Interval]:
    for each in ranges:
        if not each.end_key or each.start_key < each.end_key:
            yield each.start_key, each.end_key or None


def _ranges(intervals: Iterable[_Interval]) -> Iterator[KeyRange]:
    for start, end in intervals:
        yield KeyRange(start, end or b"")


def _joined(intervals: Iterable[_Interval]) -> Iterator[_Interval]:
    """Merge key ranges that overlap or touch. The input must be sorted by start key."""
    current: _Interval | None = None
    for start, end in intervals:
        if current is None:
            current = start, end
        elif current[1] is None:
            break
        elif start <= current[1]:
            current = current[0], None if end is None else max(current[1], end)
        else:
            yield current
            current = start, end
    if current is not None:
        yield current


def _without(intervals: Iterable[_Interval], holes: KeySet) -> Iterator[_Interval]:
    """Yield the sorted, disjoint `intervals` with the keys in `holes` removed."""
    cuts = list(_intervals(holes.ranges))
    first = 0
    for interval_start, end in intervals:
        start: bytes | None = interval_start
        while first < len(cuts) and _ends_at_or_before(cuts[first][1], interval_start):
            first += 1
        number = first
        while start is not None and number < len(cuts):
            cut_start, cut_end = cuts[number]
            if end is not None and cut_start >= end:
                break
            if start < cut_start:
                yield start, cut_start
            start = cut_end if cut_end is None else max(start, cut_end)
            number += 1
        if start is not None and (end is None or start < end):
            yield start, end


def _ends_at_or_before(end: bytes | None, key: bytes) -> bool:
    return end is not None and end <= key


def overlapping(ranges: Sequence[KeyRange], keys: KeyRange) -> range:
    """Return the indexes of the `ranges` that overlap `keys`; they must be sorted and disjoint."""
    first = bisect_right(ranges, keys.start_key, key=_range_start)
    if first and (not (end_key := ranges[first - 1].end_key) or end_key > keys.start_key):
        first -= 1
    end = bisect_left(ranges, keys.end_key, key=_range_start) if keys.end_key else len(ranges)
    return range(first, end)


# The code below assigns each key to the first of several overlapping ranges that contains it. It
# makes a single pass over the keys, because a plan may skip a million Regions.

# A position in the key space: (is infinity, key). Infinity sorts after every key.
_Place = tuple[bool, bytes]


def assign_keys_to_ranges(
    keys: KeySet, ranges: Sequence[KeyRange]
) -> Iterator[tuple[KeyRange, int]]:
    """Split `keys` into pieces, and yield each with the index of the range that contains it.

    For example, the keys [a, z) and the `ranges` [a, c) and [c, f) give ([a, c), 0) and ([c, f),
    1). The pieces are in key order. Keys outside all `ranges` are omitted. Where `ranges` overlap,
    the lowest index is used. An empty end key means no upper bound.
    """
    parts = iter(keys.ranges)
    part = next(parts, None)
    for start, end, number in _pieces(ranges):
        while part is not None and _end(part) <= start:
            part = next(parts, None)
        while part is not None and (False, part.start_key) < end:
            cut = min(end, _end(part))
            yield KeyRange(max(start[1], part.start_key), b"" if cut[0] else cut[1]), number
            if _end(part) > end:
                break
            part = next(parts, None)


def _pieces(ranges: Sequence[KeyRange]) -> Iterator[tuple[_Place, _Place, int]]:
    """Split overlapping key ranges into disjoint ones; yield (start, end, index) in key order.

    `index` identifies the first of the `ranges` that contains the piece. Each bound is a pair (is
    infinite, key), so that an unbounded end sorts after all keys.
    """
    bounds = [((False, each.start_key), _end(each)) for each in ranges]
    order = sorted(
        (number for number, (start, end) in enumerate(bounds) if start < end),
        key=lambda number: bounds[number][0],
    )
    places = sorted({place for number in order for place in bounds[number]})
    open_ranges: list[int] = []
    position = 0
    piece: tuple[_Place, _Place, int] | None = None
    for place, next_place in pairwise(places):
        while position < len(order) and bounds[order[position]][0] == place:
            heapq.heappush(open_ranges, order[position])
            position += 1
        while open_ranges and bounds[open_ranges[0]][1] <= place:
            heapq.heappop(open_ranges)
        number = open_ranges[0] if open_ranges else -1
        if piece is not None and piece[1:] == (place, number):
            piece = piece[0], next_place, number
            continue
        if piece is not None:
            yield piece
        piece = (place, next_place, number) if number >= 0 else None
    if piece is not None:
        yield piece


def _end(keys: KeyRange) -> _Place:
    return not keys.end_key, keys.end_key
