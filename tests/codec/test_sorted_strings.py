"""Test that searching and sorting batches of byte strings matches Python lists of bytes."""

from __future__ import annotations

from bisect import bisect_left
from itertools import pairwise
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bkctl.codec.sorted_strings import common_with_previous, search, stable_order
from bkctl.codec.strings import ByteStrings
from tests.support.soak import rounds
from tests.support.sst.blocks import prefix

# Zeros at their ends, and bytes that are negative where they are taken for signed ones.
strings = st.lists(st.sampled_from([0, 1, 255]), max_size=4).map(bytes)
lists = st.lists(strings, min_size=1, max_size=12)
heads = st.sampled_from([b"", b"p", b"pre\0"])


@settings(max_examples=rounds(100, soak=3000))
@given(heads, lists, heads, lists)
def test_search_positions_match_bisect(head, there, other_head, sought):
    there = sorted(head + each for each in there)
    sought = sorted(other_head + each for each in sought)
    at, is_there = search(ByteStrings.of(there), ByteStrings.of(sought))
    assert at.tolist() == [bisect_left(there, each) for each in sought]
    assert is_there.tolist() == [each in there for each in sought]


@pytest.mark.parametrize("seed", range(rounds(3, soak=50)))
def test_search_ignores_the_bytes_after_each_string(seed: int) -> None:
    rng = Random(seed)

    def some(longest: int) -> list[bytes]:
        return sorted(
            bytes(rng.choices([0, 1, 255], k=rng.randint(0, longest)))
            for _ in range(rng.randint(1, 20))
        )

    for _ in range(100):
        there, sought = some(4), some(rng.randint(0, 6))
        data = b"".join((each + bytes(rng.choices([0, 1, 255], k=5)))[:5] for each in there)
        rows = np.frombuffer(data, np.uint8).reshape(-1, 5)
        column = ByteStrings.of_rows(rows, np.array([*map(len, there)]))
        at, is_there = search(column, ByteStrings.of(sought))
        assert at.tolist() == [bisect_left(there, each) for each in sought]
        assert is_there.tolist() == [each in there for each in sought]


@pytest.mark.parametrize("share", [0.1, 0.9, 1])
def test_thinned_strings_keep_their_common_prefix_lengths(share: float) -> None:
    rng = Random(1)
    column = ByteStrings.of(sorted(bytes(rng.choices([1, 2], k=12)) for _ in range(500)))
    column.common = common_with_previous(column)
    thinned = column.thinned(np.array(sorted(rng.sample(range(500), int(500 * share)))))
    assert thinned.common[1:].tolist() == [prefix(*each) for each in pairwise(thinned.tolist())]


@settings(max_examples=rounds(100, soak=3000))
@given(lists, lists)
def test_searching_unsorted_strings_finds_no_false_matches(there, sought):
    at, is_there = search(ByteStrings.of(there), ByteStrings.of(sought))
    assert all(there[at[i]] == sought[i] for i in is_there.nonzero()[0])


@settings(max_examples=rounds(100, soak=3000))
@given(heads, lists)
def test_rows_are_sorted_stably(head, some):
    rows = ByteStrings.of([head + each for each in some]).padded()
    assert stable_order(rows).tolist() == sorted(range(len(rows)), key=lambda i: bytes(rows[i]))


@settings(max_examples=rounds(100, soak=3000))
@given(lists, st.integers(0, 2))
def test_common_prefix_lengths_determine_how_neighbours_compare(some, cut):
    column = ByteStrings.of([each + b"\xff\0"[:cut] for each in some])
    column.common = common_with_previous(column)
    assert column.common[1:].tolist() == [prefix(*each) for each in pairwise(column.tolist())]
    if len(column.data):
        rests = column.trimmed(0, cut)
        assert rests.ascends().tolist() == [a < b for a, b in pairwise(some)]
        assert rests.differs().tolist() == [a != b for a, b in pairwise(some)]


@given(st.lists(st.binary(max_size=3), min_size=2, max_size=30), st.integers(1, 500), st.data())
def test_strings_that_pad_badly_are_compared_alike(
    tails: list[bytes], length: int, data: st.DataObject
) -> None:
    listed = sorted([*tails, *(bytes(length) + tail for tail in tails[:3])])
    sought = sorted(data.draw(st.lists(st.sampled_from([*listed, b"\0", b"\xff" * 9]), min_size=1)))
    column, other = ByteStrings.of(listed), ByteStrings.of([*listed[:-1], listed[-1][::-1]])

    def results() -> list[object]:
        arrays = common_with_previous(column), column.ascends(), column.differs()
        found = search(column, ByteStrings.of(sought))
        return [column.equals(other), *(each.tolist() for each in (*arrays, *found))]

    padded = results()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bkctl.codec.strings._MAX_PADDED", 0)
        assert results() == padded
        parts = [column.slice(*span) for span in column.paddable_spans()]
    assert [string for part in parts for string in part.tolist()] == listed
    assert all(part.padded().size <= 2 * part.lengths.sum() for part in parts)
