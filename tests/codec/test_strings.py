"""Test that batches of byte strings behave like Python lists of bytes."""

from __future__ import annotations

import functools
import itertools
import operator
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bkctl.codec.stored_blocks import DECOMPRESSED, StoredBlock, StoredBlocks
from bkctl.codec.strings import SLACK, ByteStrings, folded, gather, put
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

awkward = st.sampled_from([b"", b"\0", b"a", b"a\0", b"a\0\0", b"\xff", b"ab"])
lists = st.one_of(
    st.lists(awkward | st.binary(max_size=12), max_size=12),
    st.integers(0, 5).flatmap(lambda n: st.lists(st.binary(min_size=n, max_size=n), max_size=12)),
)


def column_of(strings: list[bytes], *, strided: bool) -> ByteStrings:
    """Pack strings into a ByteStrings, contiguously or, if `strided`, padded to a fixed width."""
    if not strided:
        return ByteStrings.of(strings)
    stride = max(map(len, strings), default=0) + 2
    data = b"".join(string.ljust(stride, b"\xee") for string in strings)
    lengths = np.array([len(string) for string in strings], np.int64)
    starts = np.arange(len(strings)) * stride
    return ByteStrings(np.frombuffer(data, np.uint8), starts, lengths, stride=stride)


@settings(max_examples=rounds(30, soak=1000))
@given(lists, st.booleans(), st.data())
def test_strings_round_trip_unchanged(
    strings: list[bytes], strided: bool, data: st.DataObject
) -> None:
    column = column_of(strings, strided=strided)
    assert len(column) == len(strings)
    assert column.tolist() == strings
    assert [column[i] for i in range(len(strings))] == strings
    start = data.draw(st.integers(0, len(strings)))
    assert column.slice(start, len(strings)).tolist() == strings[start:]
    index = data.draw(st.lists(st.sampled_from(range(len(strings))))) if strings else []
    taken = column.take(np.array(index, np.int64))
    assert taken.tolist() == [strings[i] for i in index]
    assert [row.tobytes() for row in taken.padded()] == [
        strings[i].ljust(max((len(strings[i]) for i in index), default=0), b"\0") for i in index
    ]


@settings(max_examples=rounds(30, soak=1000))
@given(lists, st.booleans(), st.data())
def test_compacting_preserves_the_strings_and_drops_unused_bytes(
    strings: list[bytes], strided: bool, data: st.DataObject
) -> None:
    apart = [b for string in strings for b in (string, b"-" * data.draw(st.sampled_from([0, 99])))]
    for column, step in ((column_of(strings, strided=strided), 1), (ByteStrings.of(apart), 2)):
        index = data.draw(st.lists(st.sampled_from(range(len(strings))))) if strings else []
        for some, left in (
            (column.slice(0, len(column)), (strings, apart)[step - 1]),
            (column.take(np.array(index, np.int64) * step), [strings[i] for i in index]),
        ):
            compact = some.compact()
            assert compact.tolist() == left
            assert [row.tobytes() for row in compact.padded()] == [
                row.tobytes() for row in some.padded()
            ]
            assert compact.differs().tolist() == some.differs().tolist()
    few = ByteStrings.of([bytes(1000), b"a", bytes(1000), b"b", b"c"]).take(np.array([4, 1, 3]))
    assert few.compact().data.tobytes() == b"abc"


@settings(max_examples=rounds(30, soak=1000))
@given(lists, st.booleans())
def test_neighbours_compare_as_bytes_do(strings: list[bytes], strided: bool) -> None:
    column = column_of(strings, strided=strided)
    pairs = list(itertools.pairwise(strings))
    assert column.ascends().tolist() == [a < b for a, b in pairs]
    assert column.differs().tolist() == [a != b for a, b in pairs]
    for before in (None, b"", b"a"):
        expected = [a != b for a, b in zip([before, *strings], strings, strict=False)]
        assert column.differs_from_previous(before).tolist() == expected


@settings(max_examples=rounds(30, soak=1000))
@given(st.lists(st.binary(min_size=4, max_size=9), max_size=9), st.booleans())
def test_prefixes_and_suffixes_match_bytes_slicing(strings: list[bytes], strided: bool) -> None:
    column = column_of(strings, strided=strided)
    inner = [string[1:-3] for string in strings]
    assert column.trimmed(1, 3).tolist() == inner
    differs = [a != b for a, b in itertools.pairwise(inner)]
    assert column.trimmed(1, 3).differs().tolist() == differs
    assert [row.tobytes() for row in column.last(4)] == [string[-4:] for string in strings]


@settings(max_examples=rounds(30, soak=1000))
@given(st.lists(lists.filter(len), min_size=1, max_size=4), st.data())
def test_joining_batches_copies_each_buffer_once(
    parts: list[list[bytes]], data: st.DataObject
) -> None:
    pieces: list[ByteStrings] = []
    expected: list[bytes] = []
    for part in parts:
        column = ByteStrings.of(part)
        for _ in range(data.draw(st.integers(1, 3))):
            index = data.draw(st.lists(st.sampled_from(range(len(part))), min_size=1, max_size=3))
            pieces.append(column.take(np.array(index)))
            expected += [part[i] for i in index]
    joined = ByteStrings.joined(pieces)
    assert joined.tolist() == expected
    assert len(joined.data) - len(SLACK) * (len(pieces) > 1) <= sum(
        len(string) for part in parts for string in part
    )


def test_nothing_is_read_past_the_end() -> None:
    data = np.arange(10, dtype=np.uint8)
    assert gather(data, np.array([0, 6]), 4).tolist() == [[0, 1, 2, 3], [6, 7, 8, 9]]
    for offset, size in ((7, 4), (0, 11)):
        with pytest.raises(IndexError):
            gather(data, np.array([offset]), size)


@pytest.mark.parametrize("count", [1, 128, 129, 192, 193, 1000])
def test_folding_rows_ignores_the_bytes_between_them(count):
    rows = np.random.default_rng(count).integers(0, 256, (count, 11), np.uint8)[:, 3:10]
    expected = functools.reduce(operator.xor, rows)
    assert folded(np.bitwise_xor, rows).tolist() == expected.tolist()


@pytest.mark.parametrize("most", [1, 3, 40, 300, 2000])
@pytest.mark.parametrize("count", [5, 3000])
def test_put_writes_only_to_the_destination_ranges(most, count):
    random = Random(most)
    strings = [random.randbytes(random.randint(0, most)) for _ in range(count)]
    column = ByteStrings.of(strings)
    data = np.full(len(column.data) + count, ord("-"), np.uint8)
    put(data, column.starts + np.arange(count), column)
    assert data.tobytes() == b"-".join(strings) + b"-"


def test_compact_copy_does_not_keep_a_decompression_buffer_alive() -> None:
    buffer = memoryview(bytes(8))
    stored, plain = (StoredBlock(codec, buffer, 0, 8) for codec in ("ZSTD", DECOMPRESSED))
    values = ByteStrings.of([b"a", b"b", b"c"])
    values.blocks = StoredBlocks([plain, stored], np.array([0, 2]), np.array([2, 1]))
    kept = values.compact().blocks
    assert kept is not None
    assert (list(kept.blocks), kept.firsts.tolist()) == ([stored], [2])
    assert values.slice(0, 2).compact().blocks is None


@pytest.mark.parametrize("count", [1, 64, 65, 200])
@pytest.mark.parametrize("strided", [False, True])
def test_strings_are_folded_without_the_bytes_between_them(count: int, strided: bool) -> None:
    strings = [Random(number).randbytes(9) for number in range(count)]
    found = column_of(strings, strided=strided).trimmed(3, 0).folded(np.bitwise_xor)
    expected = functools.reduce(operator.xor, (int.from_bytes(s[3:], "big") for s in strings))
    assert found.tobytes() == expected.to_bytes(6, "big")
