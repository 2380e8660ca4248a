"""Test how each key is read and recorded, for any layout of a backup's and its base's ranges."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from bkctl.backup.incremental import content_digests as contents
from bkctl.codec.memcomparable import encode
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.regions.plan import BackupRange, Plan
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.region_map import SkippedRegion
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.repository.catalog.chain_coverage import taken_in_full
from bkctl.source.model import key_coverage as cover

CELLS = 7
BOUNDS = [b"", *(b"%c" % (97 + number) for number in range(1, CELLS)), b""]
RANGES = [KeyRange(*bounds) for bounds in pairwise(BOUNDS)]
KEYS = [each.start_key + b"0" for each in RANGES]
"""One key of each cell."""
START = 50

Cells = frozenset[int]
cells = st.frozensets(st.integers(0, CELLS - 1))
cuts = st.sets(st.integers(1, CELLS - 1)).map(lambda own: list(pairwise([0, *sorted(own), CELLS])))


def keys_of(own: Iterable[int]) -> KeySet:
    return KeySet.of(RANGES[cell] for cell in own)


def plan_of(cut: list[tuple[int, int]], left_out: set[int]) -> Plan:
    """Return a plan with a Region for each pair of indexes into BOUNDS in `cut`.

    The Regions at the positions `left_out` are omitted.
    """
    ranges = []
    for number, (first, behind) in enumerate(cut):
        start, end = (key and encode(key) for key in (BOUNDS[first], BOUNDS[behind]))
        region = Region(number + 1, start, end, RegionEpoch(1, 1))
        if number not in left_out:
            ranges.append(BackupRange(region, start, end, is_raw=False))
    return Plan(tuple(ranges), (), ())


@given(cuts, st.sets(st.integers(0, CELLS)), cells)
def test_read_mode_of_each_key_depends_on_the_base(
    cut: list[tuple[int, int]], left_out: set[int], there: Cells
) -> None:
    plan = cover.since_base(plan_of(cut, left_out), keys_of(there), is_raw=False)
    here = {
        cell
        for number, (first, behind) in enumerate(cut)
        for cell in range(first, behind)
        if number not in left_out
    }
    covered = cover.compute_coverage(plan, keys_of(range(CELLS)), START, is_raw=False)
    for cell, key in enumerate(KEYS):
        own = [
            (each.takes_all, each.is_compared)
            for each in plan.ranges
            if key in KeySet.of([KeyRange(each.raw_start_key, each.raw_end_key)])
        ]
        manner = (cell not in there, cell in there)
        assert own == ([manner] if cell in here else [])
        told = [
            (each.start_ts, each.is_compared)
            for each in covered.covered
            if key in KeySet.of([each.keys])
        ]
        start_ts = 0 if cell not in there else START
        assert told == ([(start_ts, manner[1])] if cell in here else [])
        is_uncovered = any(key in KeySet.of([each.keys]) for each in covered.uncovered)
        assert is_uncovered == (cell not in here)


def manners(covered: Iterable[CoveredKeys]) -> list[list[tuple[int, int | None, bool]]]:
    """Return for each key of KEYS the (start_ts, through, is_compared) of all entries with it."""
    told = list(covered)
    return [
        [(e.start_ts, e.through, e.is_compared) for e in told if key in KeySet.of([e.keys])]
        for key in KEYS
    ]


@given(cuts, st.lists(st.sampled_from([0, START]), min_size=CELLS, max_size=CELLS), cells)
def test_keys_backed_up_in_full_are_not_marked_as_compared(
    cut: list[tuple[int, int]], starts: list[int], in_full: Cells
) -> None:
    covered = [
        CoveredKeys(KeyRange(BOUNDS[a], BOUNDS[b]), start_ts, 90, is_compared=bool(start_ts))
        for (a, b), start_ts in zip(cut, starts, strict=False)
    ]
    before = manners(covered)
    found = manners(taken_in_full(covered, keys_of(in_full).ranges))
    assert found == [[(0, 90, False)] if c in in_full else before[c] for c in range(CELLS)]


@given(cuts, cells)
def test_unchanged_keys_are_marked_as_incremental(
    cut: list[tuple[int, int]], unchanged: Cells
) -> None:
    covered = [CoveredKeys(KeyRange(BOUNDS[a], BOUNDS[b]), 0, 90) for a, b in cut]
    found = manners(contents.since_base(covered, keys_of(unchanged).ranges, START))
    assert found == [[(START if c in unchanged else 0, 90, False)] for c in range(CELLS)]


def test_skipped_regions_with_a_bound_that_is_no_key_are_uncovered() -> None:
    bounds = pairwise([encode(BOUNDS[1]), BOUNDS[2], b""])
    skipped = tuple(SkippedRegion(n, "no data", keys) for n, keys in enumerate(bounds, 2))
    plan = Plan(plan_of([(0, 1)], set()).ranges, skipped, ())
    found = cover.compute_coverage(plan, ALL_KEYS, 0, is_raw=False)
    assert [each.keys for each in found.uncovered] == [KeyRange(BOUNDS[1], b"")]
