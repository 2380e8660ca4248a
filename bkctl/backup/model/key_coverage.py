"""What keys a plan covers, and what of the request it does not.

Bounds are joined as they are encoded, which keeps their order, and only then decoded.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError
from bkctl.regions.plan import BackupRange, Plan, to_raw_key
from bkctl.repository.backupmeta.key_set import (
    NO_KEYS,
    CoveredKeys,
    KeyRange,
    KeySet,
    UncoveredKeys,
)

_GAP = "no region of the map covers them"


class Cover(Struct, frozen=True):
    """The keys that a backup covers, and those it was asked for and does not."""

    covered: tuple[CoveredKeys, ...]
    uncovered: tuple[UncoveredKeys, ...]


def cover_of(plan: Plan, asked: KeySet, start_ts: int, is_raw: bool) -> Cover:
    """What a plan for `asked` raw user keys covers, from `start_ts` on or in full."""
    manners: dict[tuple[int, bool], list[BackupRange]] = {}
    for brange in (*plan.ranges, *plan.unchanged):
        own = 0 if brange.takes_all else start_ts
        manners.setdefault((own, bool(own) and brange.is_compared), []).append(brange)
    left = KeySet.of(_encoded(keys, is_raw) for keys in asked.ranges)
    covered: list[CoveredKeys] = []
    for (own, is_compared), ranges in manners.items():
        keys = _keys_of(ranges)
        left = left - keys
        covered += (
            CoveredKeys(_raw(each, is_raw), own, is_compared=is_compared) for each in keys.ranges
        )
    covered.sort(key=lambda each: each.keys.start_key)
    return Cover(tuple(covered), tuple(_explain(plan, left, is_raw)))


def since_base(plan: Plan, there: KeySet, proven: KeySet, is_raw: bool) -> Plan:
    """The plan of what comes over a base; its ranges are cut where they are to be read otherwise.

    What is not `there` is taken in full. Of what is, timestamps tell what changed where that is
    `proven`; the rest is compared.
    """
    plan = _marked(plan, there, is_raw, lambda brange: replace(brange, takes_all=True))
    return _marked(
        plan,
        proven,
        is_raw,
        lambda brange: brange if brange.takes_all else replace(brange, is_compared=True),
    )


def _marked(
    plan: Plan, keys: KeySet, is_raw: bool, mark: Callable[[BackupRange], BackupRange]
) -> Plan:
    """The plan, its ranges cut at the bounds of `keys`, and those outside of them marked."""
    ranges: list[BackupRange] = []
    for brange, own, near in _beside(plan.ranges, keys, is_raw):
        parts = [(each, False) for each in (own & near).ranges]
        parts += [(each, True) for each in (own - near).ranges]
        for each, is_outside in sorted(parts, key=lambda part: part[0].start_key):
            part = replace(brange, start_key=each.start_key, end_key=each.end_key)
            ranges.append(mark(part) if is_outside else part)
    return replace(plan, ranges=tuple(ranges))


def limited_to(plan: Plan, wanted: KeySet, is_raw: bool) -> Plan:
    """What of the plan lies in `wanted`."""
    ranges = (
        replace(brange, start_key=keys.start_key, end_key=keys.end_key)
        for brange, own, near in _beside(plan.ranges, wanted, is_raw)
        for keys in (own & near).ranges
    )
    encoded = KeySet.of(_encoded(keys, is_raw) for keys in wanted.ranges)
    gaps = [gap for gap in plan.gaps if KeySet.of([KeyRange(gap.start_key, gap.end_key)]) & encoded]
    return replace(plan, ranges=tuple(ranges), gaps=tuple(gaps))


def without(
    covered: Iterable[CoveredKeys], lost: Iterable[UncoveredKeys]
) -> tuple[CoveredKeys, ...]:
    """What is covered after all, where keys are lost."""
    gone = KeySet.of(each.keys for each in lost)
    if not gone:
        return tuple(covered)
    return tuple(
        replace(each, keys=keys)
        for each in covered
        for keys in (KeySet((each.keys,)) - gone.within(each.keys)).ranges
    )


def taken_in_full(
    covered: Iterable[CoveredKeys], in_full: Iterable[KeyRange]
) -> tuple[CoveredKeys, ...]:
    """What is covered, where some keys that were to be compared were taken in full after all."""
    taken = KeySet.of(in_full)
    found: list[CoveredKeys] = []
    for each in covered:
        own = taken.within(each.keys) if each.start_ts else NO_KEYS
        found += (CoveredKeys(keys, 0, each.through) for keys in own.ranges)
        found += (replace(each, keys=keys) for keys in (KeySet((each.keys,)) - own).ranges)
    return tuple(sorted(found, key=lambda each: each.keys.start_key))


def told_apart(lost: Sequence[UncoveredKeys], asked: KeySet) -> tuple[UncoveredKeys, ...]:
    """What of some keys was asked for, each key told once, in key order."""
    ranges = [each.keys for each in lost]
    return tuple(
        UncoveredKeys(keys, lost[number].region_id, lost[number].reason)
        for keys, number in share_out(asked & KeySet.of(ranges), ranges)
    )


def _beside(
    ranges: Iterable[BackupRange], keys: KeySet, is_raw: bool
) -> Iterator[tuple[BackupRange, KeySet, KeySet]]:
    """Each range, its own keys, and those of `keys` that can be among them, all encoded."""
    known = [_encoded(each, is_raw) for each in keys.ranges]
    starts = [each.start_key for each in known]
    for brange in ranges:
        own = KeySet.of([KeyRange(brange.start_key, brange.end_key)])
        first = max(0, bisect_right(starts, brange.start_key) - 1)
        behind = bisect_left(starts, brange.end_key) if brange.end_key else len(starts)
        yield brange, own, KeySet(tuple(known[first:behind]))


def _keys_of(ranges: Iterable[BackupRange]) -> KeySet:
    return KeySet.of(KeyRange(brange.start_key, brange.end_key) for brange in ranges)


def _explain(plan: Plan, left: KeySet, is_raw: bool) -> Iterator[UncoveredKeys]:
    """Say of what is not covered which region it is of, where the plan knows one."""
    told = [each for each in plan.skipped if each.keys is not None]
    found: list[UncoveredKeys] = []
    for keys, number in share_out(left, [KeyRange(*each.keys) for each in told if each.keys]):
        try:
            raw = _raw(keys, is_raw)
        except CorruptionError:
            continue  # of a map of the other mode, which planning has refused
        found.append(UncoveredKeys(raw, told[number].region_id, told[number].reason))
    left -= KeySet.of(KeyRange(*each.keys) for each in told if each.keys)
    found += (UncoveredKeys(_raw(keys, is_raw), 0, _GAP) for keys in left.ranges)
    yield from sorted(found, key=lambda each: each.keys.start_key)


def _raw(keys: KeyRange, is_raw: bool) -> KeyRange:
    return KeyRange(to_raw_key(keys.start_key, is_raw), to_raw_key(keys.end_key, is_raw))


def _encoded(keys: KeyRange, is_raw: bool) -> KeyRange:
    if is_raw:
        return keys
    return KeyRange(*(key and encode(key) for key in (keys.start_key, keys.end_key)))


# Shares keys out among ranges that may overlap: each key goes to the first range that has it.
#
# One walk along the keys, as a plan may leave out a million regions.

# A place among the keys; infinity is behind all of them.
_Place = tuple[bool, bytes]


def share_out(keys: KeySet, ranges: Sequence[KeyRange]) -> Iterator[tuple[KeyRange, int]]:
    """The parts of `keys` that lie in `ranges`, each with the number of the first that has it.

    In key order. An empty end is infinity; ranges that hold nothing get nothing.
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
    """Disjoint pieces in key order that the ranges are cut into, each of the first one there."""
    bounds = [((False, each.start_key), _end(each)) for each in ranges]
    order = sorted(
        (number for number, (start, end) in enumerate(bounds) if start < end),
        key=lambda number: bounds[number][0],
    )
    places = sorted({place for number in order for place in bounds[number]})
    open_ranges: list[int] = []
    position = 0
    piece: tuple[_Place, _Place, int] | None = None
    for place, behind in pairwise(places):
        while position < len(order) and bounds[order[position]][0] == place:
            heapq.heappush(open_ranges, order[position])
            position += 1
        while open_ranges and bounds[open_ranges[0]][1] <= place:
            heapq.heappop(open_ranges)
        number = open_ranges[0] if open_ranges else -1
        if piece is not None and piece[1:] == (place, number):
            piece = piece[0], behind, number
            continue
        if piece is not None:
            yield piece
        piece = (place, behind, number) if number >= 0 else None
    if piece is not None:
        yield piece


def _end(keys: KeyRange) -> _Place:
    return not keys.end_key, keys.end_key
