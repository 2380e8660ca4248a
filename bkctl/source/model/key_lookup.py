"""Find the key ranges that overlap given keys by binary search.

A rescue looks up each of tens of thousands of Regions among as many damaged ranges.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter

from bkctl.keys import KeyRange
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys

_START = attrgetter("start_key")


def overlapping(ranges: Sequence[KeyRange], keys: KeyRange) -> range:
    """Return the positions of those of the sorted, disjoint `ranges` that overlap `keys`."""
    first = bisect_right(ranges, keys.start_key, key=_START)
    if first and (not (end_key := ranges[first - 1].end_key) or end_key > keys.start_key):
        first -= 1
    end = bisect_left(ranges, keys.end_key, key=_START) if keys.end_key else len(ranges)
    return range(first, end)


class KeyReasons:
    """Sorted, disjoint key ranges with the reason why each is lost or uncertain."""

    def __init__(self, ranges: Sequence[UncoveredKeys]) -> None:
        self._all, self._ranges = ranges, [each.keys for each in ranges]

    def of(self, keys: Iterable[KeyRange]) -> list[UncoveredKeys]:
        """Return the ranges that overlap any of the sorted `keys`, in key order."""
        places = (place for each in keys for place in overlapping(self._ranges, each))
        return [self._all[place] for place in dict.fromkeys(places)]
