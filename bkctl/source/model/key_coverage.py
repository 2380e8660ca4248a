"""Compute which of the requested keys a plan covers, and which it does not.

Boundaries are combined in encoded form, which preserves their order, and decoded afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet, assign_keys_to_ranges
from bkctl.regions.plan import BackupRange, Plan, to_encoded_range, to_raw_key
from bkctl.repository.backupmeta.covered_keys import CoveredKeys, UncoveredKeys

_GAP = "no region in the region map covers these keys"


class Cover(Struct, frozen=True):
    """The requested keys of a backup, divided into included keys and omitted keys."""

    covered: tuple[CoveredKeys, ...]
    uncovered: tuple[UncoveredKeys, ...]


def compute_coverage(plan: Plan, asked: KeySet, start_ts: int, is_raw: bool) -> Cover:
    """Determine which of the requested keys a backup plan covers, and why it omits the others.

    `asked` are raw user keys. Each covered range is marked as backed up either in full or
    incrementally since `start_ts`.
    """
    by_read_mode: dict[tuple[int, bool], list[BackupRange]] = {}
    for brange in (*plan.ranges, *plan.unchanged):
        range_start_ts = 0 if brange.takes_all else start_ts
        by_read_mode.setdefault(
            (range_start_ts, bool(range_start_ts) and brange.is_compared), []
        ).append(brange)
    uncovered = _encoded(asked, is_raw)
    covered: list[CoveredKeys] = []
    for (range_start_ts, is_compared), ranges in by_read_mode.items():
        keys = KeySet.of(brange.encoded_keys for brange in ranges)
        uncovered = uncovered - keys
        covered += (
            CoveredKeys(_raw(each, is_raw), range_start_ts, is_compared=is_compared)
            for each in keys.ranges
        )
    covered.sort(key=lambda each: each.keys.start_key)
    return Cover(tuple(covered), tuple(_explain(plan, uncovered, is_raw)))


def since_base(plan: Plan, in_base: KeySet, is_raw: bool) -> Plan:
    """Split a plan's key ranges, and mark each with how an incremental backup must read it.

    The keys `in_base` are compared with the base backup, and all others are backed up in full.
    """
    ranges: list[BackupRange] = []
    encoded = _encoded(in_base, is_raw)
    for brange in plan.ranges:
        inside = encoded.within(brange.encoded_keys)
        parts = [(each, False) for each in inside.ranges]
        parts += [(each, True) for each in (KeySet.of([brange.encoded_keys]) - inside).ranges]
        for each, is_outside in sorted(parts, key=lambda part: part[0].start_key):
            part = replace(brange, start_key=each.start_key, end_key=each.end_key)
            ranges.append(replace(part, takes_all=is_outside, is_compared=not is_outside))
    return replace(plan, ranges=tuple(ranges))


def limited_to(plan: Plan, wanted: KeySet, is_raw: bool) -> Plan:
    """Return the plan, restricted to the raw user keys in `wanted`."""
    encoded = _encoded(wanted, is_raw)
    ranges = (
        replace(brange, start_key=keys.start_key, end_key=keys.end_key)
        for brange in plan.ranges
        for keys in encoded.within(brange.encoded_keys).ranges
    )
    return replace(plan, ranges=tuple(ranges), gaps=tuple(filter(encoded.within, plan.gaps)))


def _explain(plan: Plan, left: KeySet, is_raw: bool) -> Iterator[UncoveredKeys]:
    """Yield the requested key ranges that the backup omits (`left`), each with the reason.

    Each range also has the ID of its Region, or 0 if that is unknown.
    """
    skipped = [each for each in plan.skipped if each.keys is not None]
    found: list[UncoveredKeys] = []
    explained: list[KeyRange] = []
    for keys, number in assign_keys_to_ranges(
        left, [KeyRange(*each.keys) for each in skipped if each.keys]
    ):
        try:
            raw = _raw(keys, is_raw)
        except CorruptionError:
            continue  # The Region has a bound that is not a key, so its keys count as a gap.
        explained.append(keys)
        found.append(UncoveredKeys(raw, skipped[number].region_id, skipped[number].reason))
    left -= KeySet.of(explained)
    found += (UncoveredKeys(_raw(keys, is_raw), 0, _GAP) for keys in left.ranges)
    yield from sorted(found, key=lambda each: each.keys.start_key)


def _encoded(keys: KeySet, is_raw: bool) -> KeySet:
    return KeySet.of(to_encoded_range(each, is_raw) for each in keys.ranges)


def _raw(keys: KeyRange, is_raw: bool) -> KeyRange:
    return KeyRange(to_raw_key(keys.start_key, is_raw), to_raw_key(keys.end_key, is_raw))
