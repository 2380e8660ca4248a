"""Sets of raw user keys, and records of the key ranges that a backup covers.

A set is a sorted sequence of intervals [start, end) that neither overlap nor touch; an empty end
key is unbounded. A key that a backup covers in full needs no older backup. A key that it covers
from a start timestamp needs a base backup that covers the key up to that timestamp.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from msgspec import Struct, field

from bkctl.codec.json_struct import Count, Hex

_Interval = tuple[bytes, bytes | None]
_SPARSE = 16


class KeyRange(Struct, frozen=True):
    """A range of raw user keys `[start_key, end_key)`; an empty end key is unbounded."""

    start_key: Hex
    end_key: Hex


class CoveredKeys(Struct, frozen=True, omit_defaults=True):
    """A key range that a backup contains, with the time range of its data.

    - `start_ts`: the backup has the changes after this TSO, or all data if it is 0.
    - `through`: the TSO up to which no write is missing; 0 if unknown, None if not recorded.
    - `is_compared`: the store's data was compared with the previous backup to find the changes.
      The backup then also has changes whose timestamps are before `start_ts`.
    """

    keys: KeyRange
    start_ts: Count
    through: Count | None = None
    is_compared: bool = field(default=False, name="compared")


class ContentDigest(Struct, frozen=True, gc=False):
    """A digest of the data in one key range, used to detect whether the range has changed.

    For RawKV data, the digest is a hash of the key-value pairs (`bkctl.mvcc.entries.raw_digest`).
    For MVCC data, it is a sum of per-key digests (`bkctl.mvcc.entries.key_digest`). That sum may be
    followed by a description of the range's segments (`bkctl.mvcc.scan.changed_segments`).
    """

    keys: KeyRange
    digest: Hex


class UncoveredKeys(Struct, frozen=True):
    """A key range that was requested but is not in the backup, with the reason.

    `region_id` is 0 if the range belongs to no known Region.
    """

    keys: KeyRange
    region_id: Count
    reason: str


class KeySet(Struct, frozen=True):
    """A set of raw user keys, stored as sorted key ranges that neither overlap nor touch."""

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
        holes = other._near(KeyRange(self.ranges[0].start_key, self.ranges[-1].end_key))
        if len(holes.ranges) > _SPARSE * len(self.ranges) > _SPARSE:
            # A few distant ranges, such as a table's meta keys and rows, touch few of the holes.
            parts = (KeySet((each,)) - holes for each in self.ranges)
            return KeySet(tuple(keys for part in parts for keys in part.ranges))
        return KeySet(tuple(_ranges(_without(_intervals(self.ranges), holes))))

    def __and__(self, other: KeySet) -> KeySet:
        smaller, larger = (self, other) if len(self.ranges) <= len(other.ranges) else (other, self)
        return smaller - (smaller - larger)

    def __contains__(self, raw_key: bytes) -> bool:
        return self.has(KeyRange(raw_key, raw_key + b"\0"))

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
        each.hex().upper() if len(each) <= size + 1 else each[:size].hex().upper() + "…"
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
