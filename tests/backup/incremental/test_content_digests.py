"""Test that compared ranges are split to match the ranges of the base backup's digests."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.keys import KeyRange
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.scan.changed_segments import (
    Segment,
    Segments,
    decode_segments,
    encode_segments,
    with_ends,
)
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.source.dispatch.digest_ranges import cut_by_sums, divide_outgrown

CELLS = 7
KEYS = [b"", *(b"%c" % (97 + number) for number in range(1, CELLS)), b""]
"""The bounds of as many cells, each of which has one key."""

Cut = tuple[int, int]
cuts = st.sets(st.integers(1, CELLS - 1)).map(lambda own: list(pairwise([0, *sorted(own), CELLS])))
"""All cells, in stretches that follow each other."""


def sum_of(cells: range) -> bytes:
    total = KeySum()
    total.add(ByteStrings.of([b"the key of cell %d" % cell for cell in cells]))
    return total.digest()


def range_of(cut: Cut, *, is_compared: bool) -> BackupRange:
    start, end = (key and encode(key) for key in (KEYS[cut[0]], KEYS[cut[1]]))
    region = Region(1, start, end, RegionEpoch(1, 1))
    return BackupRange(region, start, end, is_raw=False, is_compared=is_compared)


@given(cuts, cuts, st.sets(st.integers(0, CELLS)), st.sets(st.integers(0, CELLS)))
def test_compared_ranges_are_split_to_match_the_base_digests(
    known: list[Cut], asked: list[Cut], left_out: set[int], by_timestamps: set[int]
) -> None:
    known = [cut for number, cut in enumerate(known) if number not in left_out]
    sums = [ContentDigest(KeyRange(KEYS[a], KEYS[b]), sum_of(range(a, b))) for a, b in known]
    ranges = [
        range_of(cut, is_compared=number not in by_timestamps) for number, cut in enumerate(asked)
    ]
    compared = {
        cell
        for number, cut in enumerate(asked)
        if number not in by_timestamps
        for cell in range(*cut)
    }
    found = cut_by_sums(ranges, sums)
    cells = [cells_of(each) for each in found]
    assert [cell for cut in cells for cell in cut] == list(range(CELLS))
    for cut, each in zip(cells, found, strict=True):
        is_known = (cut.start, cut.stop) in known and compared >= set(cut)
        assert each.content == (sum_of(cut) if is_known else b"")
        assert each.is_compared == (cut[0] in compared)
    assert {(a, b) for a, b in known if compared >= set(range(a, b))} <= {
        (cut.start, cut.stop) for cut in cells
    }


def cells_of(brange: BackupRange) -> range:
    bounds = [key and encode(key) for key in KEYS]
    return range(bounds.index(brange.start_key), bounds.index(brange.end_key, 1))


def test_part_of_a_recorded_range_keeps_the_digests_of_its_whole_segments():
    starts = [b"z", *(b"z" + encode(KEYS[cell]) for cell in (2, 4, 5))]
    segments = tuple(Segment(start, sum_of(range(n, n + 1))) for n, start in enumerate(starts))
    sums = [ContentDigest(KeyRange(b"", b""), encode_segments(Segments(7, segments), b"{"))]
    edge, rest = cut_by_sums([range_of((3, CELLS), is_compared=True)], sums)
    assert (cells_of(edge), edge.content, cells_of(rest)) == (range(3, 4), b"", range(4, CELLS))
    assert decode_segments(rest.content, starts[2], b"{") == Segments(7, segments[2:])


@given(cuts, cuts, st.booleans())
def test_an_outgrown_range_loses_only_the_digests_of_outgrown_segments(recorded, regions, is_large):
    keys = [b"z", *(b"z" + encode(key) for key in KEYS[1:-1]), b"{"]
    segments = tuple(Segment(keys[a], sum_of(range(a, b))) for a, b in recorded)
    sums = [ContentDigest(KeyRange(b"", b""), encode_segments(Segments(7, segments), b"{"))]
    fitted = cut_by_sums([range_of(cut, is_compared=True) for cut in regions], sums)
    sizes = SimpleNamespace(between=lambda lower, upper: int(is_large))
    found = list(divide_outgrown(fitted, [keys[a] for a, _ in regions], sizes, 1))

    def is_wide(first, stop):
        return is_large and sum(first < a < stop for a, _ in regions) >= 3

    assert [cell for each in found for cell in cells_of(each)] == list(range(CELLS))
    assert not any(is_wide(cells_of(each).start, cells_of(each).stop) for each in found)
    assert is_wide(0, CELLS) or found == fitted
    kept = []
    for each in found:
        own = decode_segments(each.content, each.data_start_key, each.data_end_key).segments
        kept += [
            (e.start, end, e.digest) for e, end in with_ends(own, each.data_end_key) if e.digest
        ]
    assert kept == [
        (keys[a], keys[b], sum_of(range(a, b))) for a, b in recorded if not is_wide(a, b)
    ]
