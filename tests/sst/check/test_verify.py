from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st
from rocksdict import (
    BlockBasedIndexType,
    BlockBasedOptions,
    ChecksumType,
    DBCompressionType,
    Options,
)

from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.sst.check.validation import BlockRecords
from bkctl.sst.check.verify import verify_sst
from bkctl.sst.format.checksums import ChecksumType as StoredChecksum
from bkctl.sst.format.corruption import Damage, DamageList
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.writer import Compression, SstWriter
from tests.sst.rocks import records, write_sst
from tests.sst.table_builder import (
    BytesReader,
    TableBuilder,
    encode_block,
    internal,
    varints,
)
from tests.support.plain_readers import block_entries
from tests.support.real_stores import raw_backup
from tests.support.soak import rounds

Tune = Callable[[BlockBasedOptions, Options], None]


def verify(data: bytes) -> list[Damage]:
    return verify_sst(BytesReader(data), "a.sst")


def flipped(data: bytes, bit: int) -> bytes:
    out = bytearray(data)
    out[bit // 8] ^= 1 << bit % 8
    return bytes(out)


def bits(data: bytes) -> range:
    """Return the bit positions to flip: all in a soak test, and otherwise every 31st."""
    return range(0, 8 * len(data), rounds(31, 1))


def two_level(table: BlockBasedOptions, options: Options) -> None:
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_metadata_block_size(64)


def partitioned_filters(table: BlockBasedOptions, options: Options) -> None:
    two_level(table, options)
    table.set_bloom_filter(10, False)
    table.set_partition_filters(True)


def full_filter(table: BlockBasedOptions, options: Options) -> None:
    table.set_bloom_filter(10, False)


def plain(table: BlockBasedOptions, options: Options) -> None:
    pass


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("version", "checksum", "codec", "count", "tune"),
    [
        (5, "crc32c", "zstd", 64, full_filter),
        (2, "crc32c", "lz4", 40, plain),
        (2, "xxhash", "none", 10, plain),
        (3, "xxhash64", "snappy", 20, two_level),
        (4, "xxh3", "none", 10, plain),
        (5, "xxh3", "zlib", 40, two_level),
        (6, "crc32c", "none", 20, partitioned_filters),
        (6, "xxh3", "zstd", 40, plain),
    ],
)
def test_every_flipped_bit_is_found(
    tmp_path: Path, version: int, checksum: str, codec: str, count: int, tune: Tune
) -> None:
    data = write_sst(
        tmp_path / "a.sst",
        records(count),
        version=version,
        checksum=getattr(ChecksumType, checksum)(),
        compression=getattr(DBCompressionType, codec)(),
        block_size=256,
        tune=tune,
    ).read_bytes()
    assert 1000 < len(data) < 3600
    assert verify(data) == []
    assert [bit for bit in bits(data) if not verify(flipped(data, bit))] == []


def test_every_flipped_bit_of_a_format_0_file_is_found() -> None:
    blocks = [[(internal(k), v) for k, v in part] for part in (records(9), records(19)[9:])]
    data = TableBuilder(0).build(blocks)
    assert verify(data) == []
    assert [bit for bit in bits(data) if not verify(flipped(data, bit))] == []


def test_every_flipped_bit_of_a_real_backups_footer_is_found() -> None:
    files = sorted(raw_backup().rglob("*.sst"))
    data = files[0].read_bytes()
    for bit in range(8 * (len(data) - 53), 8 * len(data)):
        assert verify(flipped(data, bit)), bit


def test_the_one_bit_that_cannot_be_found_is_between_formats_4_and_5() -> None:
    # A file whose writer did not note its format, as RocksDB before 10 does not.
    shape = {
        "rocksdb.index.key.is.user.key": b"\1",
        "rocksdb.index.value.is.delta.encoded": b"\1",
    }
    builder = TableBuilder(5)
    content = [(internal(k), v) for k, v in records(20)]
    handle = builder.add(encode_block(content))
    size = len(builder.out)
    # One entry, at a restart: its value is written whole, only its length is left out.
    key = records(20)[-1][0]
    value = varints(handle.offset, handle.size)
    index = varints(0, len(key)) + key + value + bytes(4) + b"\1\0\0\0"
    data = builder.finish(index, builder.properties([content], size) | shape)
    assert verify(data) == []
    bits = range(8 * (len(data) - 12), 8 * (len(data) - 8))
    assert [bit for bit in bits if not verify(flipped(data, bit))] == [bits[0]]


def test_every_corrupt_block_is_reported_and_valid_blocks_are_still_read(tmp_path: Path) -> None:
    content = records(4000)
    data = bytearray(write_sst(tmp_path / "a.sst", content).read_bytes())
    handles = list(SstReader(BytesReader(bytes(data)), "a").blocks())
    hurt = [handles[2], handles[5], handles[-1]]
    for handle in hurt:
        data[handle.offset + handle.size // 2] ^= 0x10
    seen: list[int] = []
    keys: list[bytes] = []

    def take(found: BlockRecords) -> None:
        seen.extend(found.offsets)
        keys.extend(found.keys.tolist())

    damages = verify_sst(BytesReader(bytes(data)), "a.sst", take)
    assert [d.offset for d in damages] == [h.offset for h in hurt]
    assert all(d.file == "a.sst" and "checksum" in d.what for d in damages)
    assert seen == [h.offset for h in handles if h not in hurt]
    assert set(keys) < {key for key, _ in content}


def test_data_is_still_checked_when_metaindex_or_properties_are_corrupt(tmp_path: Path) -> None:
    data = write_sst(tmp_path / "a.sst", records(2000)).read_bytes()
    sst = SstReader(BytesReader(data), "a")
    first = next(sst.blocks())
    for place in (sst.footer.metaindex.offset, sst.meta_blocks["rocksdb.properties"].offset):
        count = 0

        def take(found: BlockRecords) -> None:
            nonlocal count
            count += len(found.keys)

        hurt = flipped(flipped(data, 8 * place), 8 * first.offset)
        damages = verify_sst(BytesReader(hurt), "a.sst", take)
        assert {d.offset for d in damages} == {place, first.offset}
        assert 1500 < count < 2000


def test_other_partitions_are_checked_when_one_is_corrupt(tmp_path: Path) -> None:
    path = write_sst(tmp_path / "a.sst", records(2000), block_size=512, tune=two_level)
    data = path.read_bytes()
    sst = SstReader(BytesReader(data), "a")
    shape = sst.properties.index
    hurt = list(sst.index_partitions(shape))[3]
    lost = {e.handle.offset for e in sst.partition_entries(hurt, shape)}
    seen: set[int] = set()
    damages = verify_sst(
        BytesReader(flipped(data, 8 * hurt.offset)),
        "a.sst",
        lambda found: seen.update(found.offsets),
    )
    assert [d.offset for d in damages] == [hurt.offset]
    assert seen == {handle.offset for handle in sst.blocks()} - lost


def test_each_record_is_passed_on_with_the_offset_of_its_block(tmp_path: Path) -> None:
    data = write_sst(tmp_path / "a.sst", records(4000)).read_bytes()
    seen: list[tuple[int, bytes, bytes]] = []

    def take(found: BlockRecords) -> None:
        offsets = map(found.offset_of, range(len(found.keys)))
        seen.extend(zip(offsets, found.keys.tolist(), found.values.tolist(), strict=True))

    assert verify_sst(BytesReader(data), "a.sst", take) == []
    assert seen == [
        (offset, key, value)
        for offset, keys, values in block_entries(SstReader(BytesReader(data), "a"))
        for key, value in zip(keys, values, strict=True)
    ]


def test_batches_stay_small_if_keys_share_long_prefixes(tmp_path: Path) -> None:
    writer = SstWriter(tmp_path / "a.sst", Compression())
    writer.write([b"z" * 3000 + b"%05d" % i for i in range(12_000)], [b"v"] * 12_000)
    writer.finish()
    sizes: list[int] = []
    reader = BytesReader((tmp_path / "a.sst").read_bytes())
    assert verify_sst(reader, "a.sst", lambda found: sizes.append(len(found.keys.data))) == []
    assert max(sizes) < 12 << 20


SOUND = [(internal(key), value) for key, value in records(10)]


@pytest.mark.parametrize(
    ("blocks", "what"),
    [
        ([[SOUND[1], SOUND[0]]], "do not ascend"),
        ([[SOUND[0], SOUND[0]]], "do not ascend"),
        ([SOUND[5:], SOUND[:5]], "do not ascend"),
        ([SOUND[:5], SOUND[4:]], "outside the range that the index gives"),
        ([[(internal(b"a", 0), b"")]], "a deletion"),
        ([[(internal(b"a", 2), b"x")]], "a merge operand"),
        ([[(b"short", b"x")]], "too short"),
    ],
)
def test_records_not_allowed_in_a_backup_are_corruption(
    blocks: list[list[tuple[bytes, bytes]]], what: str
) -> None:
    assert any(what in d.what for d in verify(TableBuilder().build(blocks)))


def test_an_empty_block_is_corruption() -> None:
    builder = TableBuilder()
    handle = builder.add(encode_block([]))
    index = [(internal(b"a"), varints(handle.offset, handle.size))]
    damages = verify(builder.finish(index, builder.properties([[]], len(builder.out))))
    assert [d.what for d in damages] == ["the SST file is corrupt: the data block holds no records"]


def test_a_wrong_first_key_in_the_index_is_corruption() -> None:
    builder = TableBuilder(index_type=3)
    handle = builder.add(encode_block(SOUND))
    value = varints(handle.offset, handle.size, len(SOUND[1][0])) + SOUND[1][0]
    properties = builder.properties([SOUND], len(builder.out))
    damages = verify(builder.finish([(SOUND[-1][0], value)], properties))
    assert [d.what for d in damages] == [
        "the SST file is corrupt: the data block's first key differs from the first key in "
        "the index"
    ]


@pytest.mark.parametrize("name", ["num.entries", "num.data.blocks", "raw.key.size", "data.size"])
def test_properties_with_wrong_counts_are_corruption(name: str) -> None:
    changed = {f"rocksdb.{name}": encode_uvarint(7)}
    assert any(name in d.what for d in verify(TableBuilder().build([SOUND], changed)))


def test_bytes_outside_any_block_are_corruption() -> None:
    builder = TableBuilder(out=b"12345")
    assert any("skips from offset 0" in d.what for d in verify(builder.build([SOUND])))
    builder = TableBuilder()
    handle = builder.add(encode_block(SOUND))
    properties = builder.properties([SOUND], len(builder.out))
    builder.out += b"gap"
    index = [(SOUND[-1][0], varints(handle.offset, handle.size))]
    damages = verify(builder.finish(index, properties))
    assert [d.what for d in damages] == [
        "3 bytes of the SST file belong to no block; it may be corrupt"
    ]
    data = TableBuilder().build([SOUND])
    assert any(
        "5 bytes of the SST file belong" in d.what
        for d in verify(data[:-53] + b"12345" + data[-53:])
    )


def test_a_block_swapped_with_another_is_corruption(tmp_path: Path) -> None:
    content = [(b"%04d" % n, b"v" * 50) for n in range(200)]
    for version in (2, 6):
        path = write_sst(tmp_path / f"{version}.sst", content, version=version, block_size=512)
        data = path.read_bytes()
        a, b, c = list(SstReader(BytesReader(data), "a").blocks())[1:4]
        assert a.size == b.size
        swapped = (
            data[: a.offset]
            + data[b.offset : c.offset]
            + data[a.offset : b.offset]
            + data[c.offset :]
        )
        assert verify(swapped)


def test_meta_blocks_are_checked() -> None:
    builder = TableBuilder()
    meta = {"fullfilter.x": b"filter", "rocksdb.hashindex.prefixes": b"h"}
    data = builder.build([SOUND], meta=meta)
    assert verify(data) == []
    place = data.index(b"filter")
    assert [d.offset for d in verify(flipped(data, 8 * place))] == [place]


def test_an_unknown_order_of_keys_and_range_deletions_are_corruption() -> None:
    comparator = {"rocksdb.comparator": b"other"}
    assert any(
        "comparator other" in d.what for d in verify(TableBuilder().build([SOUND], comparator))
    )
    meta = {"rocksdb.range_del": encode_block([])}
    assert any(
        "range deletions" in d.what for d in verify(TableBuilder().build([SOUND], meta=meta))
    )


def test_a_file_without_checksums_is_read_but_not_taken_for_one_with_them() -> None:
    data = TableBuilder(checksum=StoredChecksum.NONE).build([SOUND])
    assert verify(data) == []
    assert verify(flipped(data, 8 * (len(data) - 53)))


def test_the_number_of_reported_problems_is_limited() -> None:
    damages = DamageList("a")
    for offset in range(DamageList.LIMIT + 5):
        damages.add(offset, "bad")
        damages.add(0, "bad")
    assert len(damages.all()) == DamageList.LIMIT + 1
    assert "more corruption" in damages.all()[-1].what


def bomb() -> bytes:
    """Return a small SST file whose blocks decompress to 64 MiB each."""
    value = bytes((64 << 20) - 100)
    block = encode_block([(internal(b"a"), value)])
    payload = varints(len(block)) + zstandard.ZstdCompressor().compress(block)
    builder = TableBuilder()
    index = []
    for number in range(4):
        handle = builder.add(b"", 7, payload)
        index.append((internal(b"a%d" % number), varints(handle.offset, handle.size)))
    return builder.finish(index, builder.properties([], len(builder.out)))


@pytest.mark.thorough
def test_memory_stays_bounded_however_far_blocks_expand() -> None:
    data = bomb()
    assert len(data) < 1 << 20
    tracemalloc.start()
    try:
        assert verify_sst(BytesReader(data), "a.sst")
        assert tracemalloc.get_traced_memory()[1] < 256 << 20
    finally:
        tracemalloc.stop()


def touch_everything(data: bytes) -> None:
    """Call every reading method on an SST file; only CorruptionError may be raised."""
    damages = verify(data)
    try:
        sst = SstReader(BytesReader(data), "f", ingested=True)
        list(sst.entries(b"zrow00000050"))
        list(block_entries(sst, []))
        for handle in sst.blocks():
            sst.read_block(handle)
    except CorruptionError as e:
        assert str(e).startswith("f: at offset ")  # noqa: PT017 (what else the text says is free)
        assert "\n" not in str(e)  # noqa: PT017
    assert all(d.file == "a.sst" and "\n" not in d.what for d in damages)


SEEDS = [
    TableBuilder().build([SOUND[:5], SOUND[5:]]),
    TableBuilder(0, codec=4).build([SOUND[:5], SOUND[5:]]),
    TableBuilder(1, checksum=StoredChecksum.NONE).build([SOUND]),
    TableBuilder(5, codec=2, checksum=StoredChecksum.NONE).build([SOUND[:5], SOUND[5:]]),
    TableBuilder(2, checksum=StoredChecksum.NONE, index_type=3).build([SOUND[:5], SOUND[5:]]),
]


@settings(max_examples=300)
@given(st.sampled_from(SEEDS), st.data())
def test_mutated_files_give_only_corruption(seed: bytes, data: st.DataObject) -> None:
    mutated = bytearray(seed)
    for _ in range(data.draw(st.integers(1, 6))):
        mutated[data.draw(st.integers(0, len(seed) - 1))] = data.draw(st.integers(0, 255))
    touch_everything(bytes(mutated))


@settings(max_examples=100)
@given(st.sampled_from(SEEDS), st.data())
def test_cut_and_spliced_files_give_only_corruption(seed: bytes, data: st.DataObject) -> None:
    start = data.draw(st.integers(0, len(seed)))
    end = data.draw(st.integers(start, len(seed)))
    touch_everything(seed[:start])
    touch_everything(seed[start:])
    touch_everything(seed[:start] + seed[end:])
    touch_everything(seed[:start] + data.draw(st.binary(max_size=40)) + seed[end:])


@settings(max_examples=100)
@given(st.binary(max_size=300), st.integers(0, 53))
def test_random_bytes_give_only_corruption(noise: bytes, kept: int) -> None:
    touch_everything(noise)
    touch_everything(noise + SEEDS[0][len(SEEDS[0]) - kept :])
