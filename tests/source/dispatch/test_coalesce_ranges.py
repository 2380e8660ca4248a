"""Test that small adjacent ranges are joined into a range with exactly their keys."""

from __future__ import annotations

from itertools import chain, pairwise

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.spans import count_completed, covers, span_of, subtract_spans
from bkctl.source.dispatch.coalesce_ranges import MAX_JOINED_SIZE, as_one, join, members_of
from bkctl.source.dispatch.split_ranges import Sizes
from bkctl.store.format.manifest import LiveFile


def key(number: int) -> bytes:
    return b"%04d" % number


def ranges_of(count: int) -> list[BackupRange]:
    bounds = pairwise([b"", *map(key, range(1, count)), b""])
    return [
        BackupRange(Region(i, start, end, RegionEpoch(1, 1), (), None, 1, 10), start, end, True)
        for i, (start, end) in enumerate(bounds)
    ]


def sizes_of(files: dict[int, int]) -> Sizes:
    return Sizes(
        [
            LiveFile(i, "default", 6, size, b"z" + key(at), b"z" + key(at), 0)
            for i, (at, size) in enumerate(files.items())
        ],
        (),
    )


some_ranges = st.builds(
    lambda count, gaps: [r for r in ranges_of(count) if r.region.id not in gaps],
    st.integers(64, 300),
    st.sets(st.integers(0, 300), max_size=9),
)


@given(
    some_ranges,
    st.dictionaries(st.integers(0, 300), st.integers(1, MAX_JOINED_SIZE), max_size=9),
    st.sets(st.integers(0, 299), max_size=9),
    st.integers(1, 8),
)
def test_only_adjacent_ranges_with_the_same_read_mode_are_joined(
    ranges: list[BackupRange], files: dict[int, int], others: set[int], jobs: int
) -> None:
    ranges = [replace(r, takes_all=r.region.id in others) for r in ranges]
    sizes = sizes_of(files)
    joined = join(ranges, sizes, jobs)
    assert list(chain.from_iterable(map(members_of, joined))) == ranges
    for one in joined:
        members = members_of(one)
        assert span_of(one) == (span_of(members[0])[0], span_of(members[-1])[1])
        assert all(a.end_key == b.start_key for a, b in pairwise(members))
        assert {each.takes_all for each in members} == {one.takes_all}
        assert len(members) == 1 or sizes.of(one) <= MAX_JOINED_SIZE
        assert one.region.approximate_keys == 10 * len(members)
        assert type(as_one(one)) is BackupRange
        assert span_of(as_one(one)) == span_of(one)


def test_ranges_are_not_joined_if_few_or_tied_to_a_replica_state() -> None:
    few, many = ranges_of(40), ranges_of(400)
    assert join(few, sizes_of({}), 1) == few
    assert len(join(many, sizes_of({}), 1)) <= 40
    stated = [replace(each, as_of=(1, 2)) for each in many]
    assert join(stated, sizes_of({}), 1) == stated


@given(
    st.sets(st.integers(0, 49), max_size=9),
    st.lists(st.integers(1, 49), min_size=2, max_size=9, unique=True),
)
def test_finished_spans_can_cover_several_ranges(gaps: set[int], cuts: list[int]) -> None:
    ranges = [each for each in ranges_of(50) if each.region.id not in gaps]
    places = sorted(cuts)
    pairs = list(zip(places[::2], places[1::2], strict=False))
    spans = [(b"z" + key(start), b"z" + key(end)) for start, end in pairs]
    planned = {each.region.id for each in ranges}
    done = {number for pair in pairs for number in range(*pair)}
    assert [each.region.id for each in subtract_spans(ranges, spans)] == sorted(planned - done)
    assert count_completed(ranges, spans) == len(planned & done)
    for span, pair in zip(spans, pairs, strict=True):
        assert covers(ranges, span) == (set(range(*pair)) <= planned)
