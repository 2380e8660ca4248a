"""Filtering records before key expansion gives the same records as decoding all of them."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.sst.format.blocks import data_entries
from bkctl.sst.read.batch_decoder import decode_blocks
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.sst.read.uncompressed_blocks import PlainBlocks
from tests.support.sst.blocks import Record, block_of, prefix

timestamps = st.sampled_from([0, 1, 2, 255, 256, 1 << 32, (1 << 32) + 1, 1 << 62, (1 << 64) - 1])
keys = st.builds(
    # Of several lengths; as with memcomparable ones, none begins with another.
    lambda row, ts: b"row%04d" % row + bytes(row % 3 * 9) + ts.to_bytes(8, "big"),
    st.sampled_from([0, 1, 2, 10, 11, 1000]),
    timestamps,
)
records = st.lists(
    st.tuples(
        keys,
        st.integers(0, 3),
        st.sampled_from([0, 1]),
        st.binary(max_size=3),
    ),
    min_size=1,
    max_size=60,
    unique_by=lambda record: record[:2],
)
contents = st.lists(st.tuples(records, st.integers(1, 20)), min_size=1, max_size=4)


def read_all(blocks: list[bytes]) -> list[tuple[bytes, int, bytes]]:
    found = []
    for block in blocks:
        trailers: list[int] = []
        block_keys, values = data_entries(block, trailers)
        found += list(zip(block_keys, trailers, values, strict=True))
    return found


def suffix_of(key: bytes) -> int:
    return int.from_bytes(key[-8:], "big")


@given(contents, st.tuples(timestamps, timestamps))
def test_filtered_records_match_those_of_a_full_decode(
    drawn: list[tuple[list[Record], int]], ends: tuple[int, int]
) -> None:
    blocks = [block_of(content, interval) for content, interval in drawn]
    first, last = min(ends), max(ends)
    columns = decode_blocks(PlainBlocks.of(blocks), Suffixes(first, last))
    everything = read_all(blocks)
    wanted = [record for record in everything if first <= suffix_of(record[0]) <= last]
    expected = wanted if 2 * len(wanted) <= len(everything) else everything
    found_keys = columns.keys.tolist()
    found = zip(found_keys, columns.trailers.tolist(), columns.values.tolist(), strict=True)
    assert list(found) == expected
    if found_keys:
        pairs = list(pairwise(found_keys))
        assert columns.is_distinct == all(a < b for a, b in pairs)
        assert columns.keys.common is not None
        assert columns.keys.common[1:].tolist() == [prefix(*pair) for pair in pairs]


@pytest.mark.parametrize("sizes", [(12, 15), (7, 30)])
def test_all_are_read_where_suffixes_are_shared_with_other_keys_or_missing(sizes):
    blocks = [block_of([(bytes(size), 1, 1, b"") for size in sizes], 16)]
    assert len(decode_blocks(PlainBlocks.of(blocks), Suffixes(1, 1))) == 2
