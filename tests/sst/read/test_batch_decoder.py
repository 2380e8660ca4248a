"""Decoding blocks in batches gives the same records as decoding them one at a time."""

from __future__ import annotations

import contextlib
import itertools
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_zigzag
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import data_entries
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE
from bkctl.sst.format.index import IndexShape, index_entries
from bkctl.sst.read.batch_decoder import decode_blocks, index_columns, row_counts, user_keys
from bkctl.sst.read.uncompressed_blocks import PlainBlocks
from bkctl.sst.write.block_encoder import encode_blocks
from tests.sst.table_builder import encode_block, internal, varints
from tests.support.soak import rounds
from tests.support.sst.blocks import Record, block_of, prefix

user_key = st.binary(max_size=6) | st.builds(
    lambda count, tail: b"row" * count + tail, st.integers(0, 60), st.binary(max_size=3)
)
value = st.binary(max_size=5) | st.sampled_from([127, 128, 300, 16_383, 16_384, 70_000]).map(bytes)
records = st.lists(
    st.tuples(user_key, st.integers(0, 2**56 - 1), st.sampled_from([0, 1, 7]), value),
    min_size=1,
    max_size=40,
)


def one_by_one(blocks: list[bytes]) -> tuple[list[bytes], list[int], list[bytes]]:
    keys: list[bytes] = []
    trailers: list[int] = []
    values: list[bytes] = []
    for block in blocks:
        more_keys, more_values = data_entries(block, trailers)
        keys += more_keys
        values += more_values
    return keys, trailers, values


def by_columns(blocks: list[bytes]) -> tuple[list[bytes], list[int], list[bytes]]:
    columns = decode_blocks(PlainBlocks.of(blocks))
    return columns.keys.tolist(), columns.trailers.tolist(), columns.values.tolist()


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(st.lists(st.tuples(records, st.integers(1, 20)), min_size=1, max_size=5))
def test_a_batch_holds_the_records_of_its_blocks(contents: list[tuple[list[Record], int]]) -> None:
    blocks = [block_of(content, interval) for content, interval in contents]
    assert by_columns(blocks) == one_by_one(blocks)
    counts = row_counts(decode_blocks(PlainBlocks.of(blocks)), PlainBlocks.of(blocks))
    assert counts.tolist() == [len(content) for content, _ in contents]


numbered = st.sampled_from([0, 1, 2, 255, 256, 257, 65_535]).map(lambda n: b"k%05d" % n)

# What follows a key, its trailer, begins with 1: so does what makes another one longer.
ragged = st.lists(st.sampled_from([0, 1, 255]), max_size=3).map(lambda end: b"key" + bytes(end))


@given(
    st.lists(
        st.tuples(
            st.lists(
                st.tuples(numbered, st.integers(0, 3), st.just(1), value), min_size=1, max_size=40
            )
            | st.lists(
                st.tuples(ragged, st.integers(0, 3), st.just(1), value), min_size=1, max_size=40
            ),
            st.integers(1, 20),
        ),
        min_size=1,
        max_size=3,
    ),
    st.booleans(),
)
def test_common_key_prefixes_are_computed(
    contents: list[tuple[list[Record], int]], shares_less: bool
) -> None:
    blocks = [block_of(content, 1 if shares_less else step) for content, step in contents]
    columns = decode_blocks(PlainBlocks.of(blocks))
    keys = columns.keys.tolist()
    pairs = list(itertools.pairwise(keys))
    assert columns.is_distinct == all(a < b for a, b in pairs)
    assert columns.keys.common is not None
    assert columns.keys.common[1:].tolist() == [prefix(*pair) for pair in pairs]
    assert columns.keys.differs().tolist() == [a != b for a, b in pairs]
    heads, middle = columns.keys.trimmed(0, 3), columns.keys.slice(1, len(keys))
    assert heads.differs().tolist() == [a[:-3] != b[:-3] for a, b in pairs]
    assert middle.differs().tolist() == [a != b for a, b in pairs[1:]]
    assert columns.keys.trimmed(1, 0).common is None
    if columns.is_distinct:
        encoded = encode_blocks(columns.keys, [columns.values], 100)
        plain = encode_blocks(ByteStrings.of(keys), [columns.values], 100)
        assert encoded.data.tobytes() == plain.data.tobytes()
    else:
        with pytest.raises(CorruptionError, match="out of order"):
            encode_blocks(columns.keys, [columns.values], 100)


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(st.lists(st.tuples(records, st.integers(1, 20)), min_size=1, max_size=3), st.data())
def test_a_changed_byte_is_read_alike_or_refused(
    contents: list[tuple[list[Record], int]], data: st.DataObject
) -> None:
    blocks = [block_of(content, interval) for content, interval in contents]
    number = data.draw(st.integers(0, len(blocks) - 1))
    changed = bytearray(blocks[number])
    for _ in range(data.draw(st.integers(1, 3))):
        where = st.integers(0, len(changed) - 1) | st.integers(1, min(len(changed), 12)).map(
            lambda n: len(changed) - n
        )
        changed[data.draw(where)] = data.draw(st.integers(0, 255))
    blocks[number] = bytes(changed)
    with contextlib.suppress(CorruptionError):
        assert by_columns(blocks) == one_by_one(blocks)


@given(st.lists(st.binary(max_size=200), min_size=1, max_size=4))
def test_garbage_is_refused_or_read_alike(blocks: list[bytes]) -> None:
    with contextlib.suppress(CorruptionError):
        assert by_columns(blocks) == one_by_one(blocks)


def test_a_hash_index_is_skipped() -> None:
    plain = block_of([(b"a", 1, 1, b"1"), (b"b", 1, 1, b"2")], 16)
    hashed = plain[:-4] + b"\x00\xff\xfe" + struct.pack("<HI", 3, 1 << 31 | 1)
    assert by_columns([plain, hashed]) == one_by_one([plain, hashed])


@pytest.mark.thorough
@pytest.mark.parametrize("length", [1000, 32_760, 32_761, 70_000])
def test_a_long_key_among_many_is_read_without_padding_the_others(length: int) -> None:
    content = [(b"k%06d" % n, 1, 1, b"v%d" % n) for n in range(80_000)]
    content[500:501] = [(b"k000500".ljust(length, b"x"), number, 1, b"") for number in (3, 2)]
    blocks = [block_of(content[n : n + 2000], 16) for n in range(0, len(content), 2000)]
    assert by_columns(blocks) == one_by_one(blocks)
    columns = decode_blocks(PlainBlocks.of(blocks))
    assert len(columns.keys.data) < 2 << 20
    assert not columns.is_distinct
    assert columns.keys.differs().sum() == len(content) - 2


@settings(max_examples=rounds(20, soak=1000))
@given(st.lists(st.tuples(records, st.integers(1, 16)), min_size=1, max_size=5))
def test_unpadded_keys_equal_padded_ones(contents: list[tuple[list[Record], int]]) -> None:
    blocks = [block_of(content, interval) for content, interval in contents]
    padded = decode_blocks(PlainBlocks.of(blocks))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bkctl.sst.read.batch_decoder._MAX_UNFOLDED", 0)
        patch.setattr("bkctl.codec.strings._MAX_PADDED", 0)
        assert by_columns(blocks) == one_by_one(blocks)
        unpadded = decode_blocks(PlainBlocks.of(blocks))
    assert unpadded.is_distinct == padded.is_distinct
    assert unpadded.keys.differs().tolist() == padded.keys.differs().tolist()


@pytest.mark.thorough
def test_keys_that_expand_more_than_tikv_s_can_are_refused() -> None:
    block = block_of([(bytes(70_000) + b"%04d" % n, 1, 1, b"") for n in range(1000)], 1000)
    with pytest.raises(CorruptionError, match="expand to 70012000 bytes of keys"):
        decode_blocks(PlainBlocks.of([block]))


def numbered_block(first: int, count: int) -> bytes:
    return block_of([(b"%08d" % (first + n), 1, 1, b"v") for n in range(count)], 2000)


def test_a_restart_interval_may_be_long() -> None:
    blocks = [numbered_block(0, 1024), numbered_block(1024, 1), numbered_block(1025, 130)]
    assert by_columns(blocks) == one_by_one(blocks)


def test_a_restart_interval_that_is_too_long_is_rejected() -> None:
    with pytest.raises(CorruptionError, match="more than 1024 entries between restart points"):
        decode_blocks(PlainBlocks.of([numbered_block(0, 1025)]))


def test_a_long_restart_interval_among_many_short_ones_is_rejected() -> None:
    short = [numbered_block(1000 + n, 1) for n in range(300)]
    assert by_columns(short) == one_by_one(short)
    with pytest.raises(CorruptionError, match="differ too much in length"):
        decode_blocks(PlainBlocks.of([numbered_block(0, 1000), *short]))


handles = st.lists(
    st.tuples(st.integers(0, 1000), st.integers(0, 1 << 40)), min_size=1, max_size=30
)


@given(handles, st.booleans(), st.integers(1, 3), st.booleans())
def test_a_batch_decoded_index_matches_the_index(
    steps: list[tuple[int, int]], delta_values: bool, interval: int, is_user_key: bool
) -> None:
    entries, start = [], 0
    for number, (gap, size) in enumerate(steps):
        start += gap
        key = b"key%08d" % number
        entries.append((key if is_user_key else internal(key), (start, size)))
        start += size + BLOCK_TRAILER_SIZE
    shape = IndexShape(0, user_keys=is_user_key, delta_values=delta_values)
    if delta_values:
        block = delta_index([(key, handle) for key, handle in entries])
    else:
        block = encode_block([(key, varints(*handle)) for key, handle in entries], interval)
    expected = list(index_entries(block, shape))
    columns = index_columns(block, delta_values=delta_values)
    if interval > 1 and len(entries) > 1 and not delta_values:
        assert columns is None
        return
    assert columns is not None
    keys, offsets, sizes = columns
    assert (keys if is_user_key else user_keys(keys)).tolist() == [e.separator for e in expected]
    assert offsets.tolist() == [entry.handle.offset for entry in expected]
    assert sizes.tolist() == [entry.handle.size for entry in expected]


def delta_index(entries: list[tuple[bytes, tuple[int, int]]]) -> bytes:
    """An index block with values as deltas, each entry a restart point."""
    out, restarts = b"", []
    for key, handle in entries:
        restarts.append(len(out))
        out += varints(0, len(key)) + key + varints(*handle)
    return out + struct.pack(f"<{len(restarts) + 1}I", *restarts, len(restarts))


def test_an_index_with_shared_prefixes_or_backward_offsets_uses_the_slow_path() -> None:
    backwards = delta_index([(b"a", (500, 10)), (b"b", (0, 10))])
    assert index_columns(backwards, delta_values=True) is None
    shared = varints(0, 1) + b"a" + varints(0, 10) + varints(1, 1) + b"b" + encode_zigzag(5)
    assert index_columns(shared + struct.pack("<II", 0, 1), delta_values=True) is None
    assert index_columns(b"", delta_values=True) is None
