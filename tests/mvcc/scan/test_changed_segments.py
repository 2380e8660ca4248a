"""Test how a key range is cut into segments, and how they are stored."""

import random
from itertools import pairwise

import numpy as np
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.key_digest import KeySum, add_digests
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.scan import changed_sections
from bkctl.mvcc.scan.changed_files import FileState
from bkctl.mvcc.scan.changed_sections import SectionWriter, SegmentBudget
from bkctl.mvcc.scan.changed_segments import (
    Segment,
    Segments,
    decode_segments,
    encode_segments,
    with_ends,
)


def digest(keys):
    total = KeySum()
    total.add(ByteStrings.of(keys))
    return total.digest()


def segments_of(batches, budget):
    writer, none = SectionWriter(b"", b"z", None), np.empty(0, np.int64)
    for keys in batches:
        values = ByteStrings.of([b""] * len(keys))
        writer.add(writer.hashes.hash_versions(ByteStrings.of(keys), values, none, none))
    groups = budget.divide(writer.finish())
    return [Segment(each[0].start, add_digests(e.digest for e in each)) for each in groups]


@pytest.mark.parametrize("most", [1, 2, 3, 7, 100])
def test_each_segment_has_the_digest_of_its_keys(most, monkeypatch):
    monkeypatch.setattr(changed_sections, "SECTION_KEYS", 10)
    rng = random.Random(most)
    keys = [versioned_key(b"%03d" % number, rng.randrange(99)) for number in range(300)]
    cuts = sorted({0, *rng.sample(range(300), 40), 300})
    segments = segments_of((keys[a:b] for a, b in pairwise(cuts)), SegmentBudget(most, 256))
    assert min(most, 20) / 2 <= len(segments) <= most
    for segment, end in with_ends(segments, b"{"):
        assert segment.digest == digest([key for key in keys if segment.start <= key < end])


@pytest.mark.parametrize(("limit", "count"), [(1, 1), (256, 10)])
def test_very_large_segment_is_divided_beyond_the_share(limit, count, monkeypatch):
    monkeypatch.setattr(changed_sections, "SECTION_KEYS", 2)
    monkeypatch.setattr(changed_sections, "_LARGE_SEGMENT_KEYS", 8)
    batches = ([versioned_key(b"%03d" % number, 1)] for number in range(80))
    assert len(segments_of(batches, SegmentBudget(1, limit))) == count


def test_segments_apply_only_to_the_range_that_they_were_recorded_for():
    files = FileState(6, 12, b"bulk", b"", b"records", 1 << 55)
    found = Segments(4, (Segment(b"za", digest([b"a"]), files), Segment(b"zm", digest([b"m"]))))
    content = encode_segments(found, b"zx")
    assert decode_segments(content, b"za", b"zx") == found
    as_one = Segments(0, (Segment(b"za", digest([b"a", b"m"])),))
    assert decode_segments(content, b"za", b"zn") == as_one
    assert decode_segments(content[:-1] + b"?", b"za", b"zx") == as_one


def test_segments_out_of_order_are_ignored():
    found = Segments(0, (Segment(b"za"), Segment(b"zn"), Segment(b"zm")))
    assert decode_segments(encode_segments(found, b"zx"), b"za", b"zx").segments == (
        Segment(b"za"),
    )


def test_unknown_digest_is_not_mistaken_for_one():
    found = Segments(0, (Segment(b"za"), Segment(b"zm", digest([b"m"]))))
    content = encode_segments(found, b"zx")
    assert decode_segments(content[:16], b"za", b"zx").segments == (Segment(b"za"),)


@pytest.mark.parametrize("file_hash", [b"", b"a file hash (16)"])
def test_digest_of_an_earlier_release_is_one_segment(file_hash):
    found = decode_segments(digest([b"a"]) + file_hash, b"za", b"zx")
    assert found.segments == (Segment(b"za", digest([b"a"])),)


def test_digest_of_an_earlier_time_is_not_mistaken_for_that_of_the_visible_keys():
    found = Segments(0, (Segment(b"za", digest([b"a"]), None, 7),))
    content = encode_segments(found, b"zx")
    assert decode_segments(content, b"za", b"zx") == found
    assert decode_segments(content[:16], b"za", b"zx").segments == (Segment(b"za"),)


def test_long_keys_do_not_enlarge_the_report(monkeypatch):
    monkeypatch.setattr(changed_sections, "SECTION_KEYS", 1)
    keys = [versioned_key(b"%03d" % number * 700, 1) for number in range(256)]
    budget = SegmentBudget(256, 256)
    assert segments_of(([key] for key in keys), budget) == [Segment(b"z", digest(keys))]
    found = Segments(1, tuple(Segment(key[:-8], digest([key])) for key in keys))
    assert encode_segments(found, b"{") == digest(keys)
