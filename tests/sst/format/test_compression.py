from __future__ import annotations

import bz2
import random
import zlib

import lz4.block
import pytest
import snappy
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.stored_blocks import StoredBlock
from bkctl.errors import CorruptionError
from bkctl.sst.format import compression
from bkctl.sst.format.compression import Decompressor
from bkctl.sst.format.footer import BlockHandle
from bkctl.sst.read.compressed_blocks import PackedBlocks
from tests.sst.table_builder import pack, varints

PLAIN = b"some text, some text, some more text; " * 40
LIMIT = 1 << 20
CODECS = [compression.SNAPPY, 2, 3, 4, 5, 7]


def compressed(codec: int, plain: bytes = PLAIN, declared: int | None = None) -> bytes:
    size = varints(len(plain) if declared is None else declared)
    if codec == compression.SNAPPY:
        raw = bytes(snappy.compress(plain))
        return raw if declared is None else size + raw[len(varints(len(plain))) :]
    if codec == compression.ZSTD:
        return size + zstandard.ZstdCompressor().compress(plain)
    return size + pack(codec, plain, 1)[8 if codec in (4, 5) else 0 :]


@pytest.mark.parametrize("codec", CODECS)
def test_a_payload_is_decompressed(codec: int) -> None:
    assert Decompressor(2).decompress(codec, compressed(codec), LIMIT) == PLAIN
    assert Decompressor(2).decompress(codec, memoryview(compressed(codec)), LIMIT) == PLAIN


@pytest.mark.parametrize("codec", [0, 2, 3, 4, 5])
def test_old_formats_without_a_declared_size_are_decompressed(codec: int) -> None:
    assert Decompressor(1).decompress(codec, pack(codec, PLAIN, 1), LIMIT) == PLAIN


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("size", [len(PLAIN) - 1, len(PLAIN) + 1, 0])
def test_a_false_declared_size_is_corruption(codec: int, size: int) -> None:
    with pytest.raises(CorruptionError):
        Decompressor(2).decompress(codec, compressed(codec, declared=size), LIMIT)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("size", [LIMIT + 1, 1 << 31, 1 << 40, (1 << 64) - 1])
def test_a_declared_size_over_the_limit_is_refused_before_memory_is_taken(
    codec: int, size: int
) -> None:
    with pytest.raises(CorruptionError, match="over the limit"):
        Decompressor(2).decompress(codec, compressed(codec, declared=size), LIMIT)


@pytest.mark.parametrize("codec", [2, 3])
def test_a_stream_without_a_declared_size_stops_at_the_limit(codec: int) -> None:
    bomb = pack(codec, bytes(LIMIT + 1), 1)
    with pytest.raises(CorruptionError, match="more than"):
        Decompressor(1).decompress(codec, bomb, LIMIT)
    assert Decompressor(1).decompress(codec, bomb, LIMIT + 1) == bytes(LIMIT + 1)


def test_a_zstd_frame_that_declares_more_than_its_block_is_refused() -> None:
    frame = zstandard.ZstdCompressor().compress(bytes(LIMIT * 4))
    with pytest.raises(CorruptionError, match="its frame"):
        Decompressor(5).decompress(compression.ZSTD, varints(100) + frame, LIMIT)


def test_a_zstd_frame_without_a_size_is_limited_to_the_blocks_declared_size() -> None:
    frame = zstandard.ZstdCompressor(write_content_size=False).compress(PLAIN)
    payload = varints(len(PLAIN)) + frame
    assert Decompressor(5).decompress(compression.ZSTD, payload, LIMIT) == PLAIN
    with pytest.raises(CorruptionError):
        Decompressor(5).decompress(compression.ZSTD, varints(10) + frame, LIMIT)


@pytest.mark.parametrize("codec", [2, 3, 7])
def test_bytes_after_a_stream_are_corruption(codec: int) -> None:
    with pytest.raises(CorruptionError):
        Decompressor(2).decompress(codec, compressed(codec) + b"more", LIMIT)


def test_running_out_of_memory_is_not_corruption(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> bytes:
        raise zstandard.ZstdError("decompression error: Allocation error : not enough memory")

    monkeypatch.setattr(Decompressor, "_run_zstd", fail)
    with pytest.raises(MemoryError):
        Decompressor(2).decompress(compression.ZSTD, compressed(compression.ZSTD), LIMIT)


def test_xpress_and_unknown_codecs_are_rejected_with_a_specific_error() -> None:
    with pytest.raises(CorruptionError, match="xpress"):
        Decompressor(5).decompress(compression.XPRESS, b"", LIMIT)
    with pytest.raises(CorruptionError, match="0x2a"):
        Decompressor(5).decompress(42, b"", LIMIT)


def test_dictionaries_are_used() -> None:
    dictionary = b"words that many blocks have in common, such as these; " * 20
    plain = b"these; words that many blocks have in common, and others"
    trained = zstandard.ZstdCompressionDict(dictionary)
    zstd = zstandard.ZstdCompressor(dict_data=trained).compress(plain)
    stream = zlib.compressobj(wbits=-14, zdict=dictionary)
    payloads = {
        compression.ZSTD: zstd,
        compression.ZLIB: stream.compress(plain) + stream.flush(),
        compression.LZ4: lz4.block.compress(plain, store_size=False, dict=dictionary),
    }
    codec = Decompressor(5, dictionary)
    for kind, payload in payloads.items():
        assert codec.decompress(kind, varints(len(plain)) + payload, LIMIT) == plain


@given(st.sampled_from([0, *CODECS, 6, 0x40, 99]), st.integers(0, 6), st.binary(max_size=200))
def test_random_payloads_give_a_block_or_corruption(
    codec: int, version: int, payload: bytes
) -> None:
    try:
        assert len(Decompressor(version).decompress(codec, payload, LIMIT)) <= LIMIT
    except CorruptionError:
        return


@given(st.sampled_from(CODECS), st.data())
def test_mutated_payloads_give_a_block_or_corruption(codec: int, data: st.DataObject) -> None:
    payload = bytearray(compressed(codec))
    for _ in range(data.draw(st.integers(1, 4))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    try:
        assert len(Decompressor(2).decompress(codec, bytes(payload), LIMIT)) <= LIMIT
    except CorruptionError:
        return


def test_bzip2_streams_are_those_of_the_standard_library() -> None:
    payload = varints(len(PLAIN)) + bz2.compress(PLAIN)
    assert Decompressor(5).decompress(compression.BZIP2, payload, LIMIT) == PLAIN


@pytest.mark.parametrize("codec", [compression.LZ4, compression.ZSTD])
@pytest.mark.parametrize("size", [127, 128, (1 << 14) - 1, 1 << 14, (1 << 21) - 1, 1 << 21])
def test_the_declared_size_is_enforced_for_any_varint_length(codec, size):
    def read(declared, limit):
        content = compressed(codec, bytes(size), declared) + bytes([codec]) + bytes(4)
        (plain,) = all_at_once([content], limit)
        return plain

    assert read(size, size) == bytes(size)
    for declared, limit in ((size - 1, size), (size + 1, size + 1), (size, size - 1)):
        with pytest.raises(CorruptionError):
            read(declared, limit)


def all_at_once(contents, limit):
    stored = [StoredBlock("", memoryview(content), 0, len(content)) for content in contents]
    codec, handles = Decompressor(2), [BlockHandle(0, 0)] * len(stored)
    return PackedBlocks(
        "a.sst", handles, stored, codec, *codec.bodies(stored, 1 << 30, limit)
    ).plain()


def one_of_many(codec, payload):
    """Decompress a payload between two valid blocks; return None if it is rejected."""
    sound = memoryview(compressed(compression.LZ4, PLAIN, len(PLAIN)) + bytes([4, 0, 0, 0, 0]))
    stored = [sound, memoryview(bytes(payload) + bytes([codec, 0, 0, 0, 0])), sound]
    try:
        before, plain, behind = all_at_once(stored, LIMIT)
    except CorruptionError:
        return None
    assert before == behind == PLAIN
    return bytes(plain)


def by_itself(codec, payload):
    try:
        return Decompressor(2).decompress(codec, bytes(payload), LIMIT)
    except CorruptionError:
        return None


@pytest.mark.parametrize("codec", [compression.LZ4, compression.ZSTD, compression.SNAPPY])
def test_batch_decompression_matches_single_block_decompression(codec):
    rng = random.Random(codec)
    sound = compressed(codec, PLAIN, len(PLAIN))
    assert one_of_many(codec, sound) == PLAIN
    refused = 0
    for _ in range(400):
        payload = bytearray(sound[: rng.choice([len(sound), rng.randrange(8), len(sound) - 1])])
        payload += rng.randbytes(rng.choice([0, 0, 1, 9]))
        if payload and rng.random() < 0.7:
            payload[rng.randrange(min(len(payload), rng.choice([4, 1 << 20])))] = rng.randrange(256)
        expected = by_itself(codec, payload)
        assert one_of_many(codec, payload) == expected
        refused += expected is None
    assert 50 < refused < 400


def test_a_stream_of_lz4_with_its_size_before_it_is_refused_as_by_rocksdb():
    assert one_of_many(compression.LZ4, varints(len(PLAIN)) + lz4.block.compress(PLAIN)) is None
