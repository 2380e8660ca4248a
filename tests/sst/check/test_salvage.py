"""Salvaging corrupt SST files: valid blocks are read, and placeholders replace the others."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path

import pytest
from rocksdict import (
    BlockBasedIndexType,
    BlockBasedOptions,
    ChecksumType,
    DBCompressionType,
    Options,
    Rdict,
)

from bkctl.errors import CorruptionError, StorageError
from bkctl.sst.check.salvage import CorruptBlocks, LostBlock, Patch, find_damage
from bkctl.sst.format.footer import BlockHandle
from bkctl.sst.read.reader import SstReader
from tests.sst.rocks import records, write_sst
from tests.sst.table_builder import BytesReader
from tests.support.plain_readers import block_entries

RECORDS = records(3000)


def salvaged(data: bytes) -> tuple[CorruptBlocks, bytes]:
    """Return an SST file's corrupt blocks, and a copy of the file with those blocks replaced."""
    reader = BytesReader(data)
    damage = find_damage(reader, "x.sst", RECORDS[0][0])
    return damage, b"".join(Patch(reader, "x.sst").pieces(damage))


def values_of(data: bytes) -> dict[bytes, bytes]:
    trailers: list[int] = []
    found: dict[bytes, bytes] = {}
    last = b""
    for _, keys, values in block_entries(SstReader(BytesReader(data), "x.sst"), trailers):
        assert last < keys[0]
        last = keys[-1]
        for key, value, trailer in zip(keys, values, trailers, strict=True):
            if trailer & 0xFF:
                found[key] = value
    return found


@pytest.mark.parametrize(
    ("version", "checksum", "compression", "block_size"),
    [
        (2, ChecksumType.crc32c(), DBCompressionType.none(), 4096),
        (5, ChecksumType.xxh3(), DBCompressionType.zstd(), 1024),
        (6, ChecksumType.crc32c(), DBCompressionType.lz4(), 16384),
    ],
)
def test_everything_except_the_corrupt_blocks_is_read(
    tmp_path: Path,
    version: int,
    checksum: ChecksumType,
    compression: DBCompressionType,
    block_size: int,
) -> None:
    path = tmp_path / "x.sst"
    write_sst(
        path,
        RECORDS,
        version=version,
        checksum=checksum,
        compression=compression,
        block_size=block_size,
    )
    sound = path.read_bytes()
    assert salvaged(sound) == (CorruptBlocks(()), sound)
    blocks = list(SstReader(BytesReader(sound), "x.sst").blocks())
    rng = random.Random(version)
    for _ in range(20):
        damaged = bytearray(sound)
        hit = rng.sample(blocks, rng.randint(1, min(4, len(blocks))))
        for handle in hit:
            damaged[handle.offset + rng.randrange(handle.size)] ^= 1 << rng.randrange(8)
        damage, patched = salvaged(bytes(damaged))
        lost = damage.blocks
        assert sorted(each.handle.offset for each in lost) == sorted(h.offset for h in hit)
        assert len(patched) == len(sound)
        found = values_of(patched)
        assert found.items() <= dict(RECORDS).items()
        gone = set(dict(RECORDS)) - set(found)
        assert gone
        assert all(any(each.lower <= key <= each.upper for each in lost) for key in gone)


def test_corrupt_metadata_loses_the_entire_file(tmp_path: Path) -> None:
    sound = write_sst(tmp_path / "x.sst", RECORDS).read_bytes()
    index = SstReader(BytesReader(sound), "x.sst").index_handle
    damaged = sound[: index.offset + 3] + b"\xff" + sound[index.offset + 4 :]
    with pytest.raises(CorruptionError, match="checksum"):
        salvaged(damaged)
    with pytest.raises(CorruptionError):
        salvaged(sound[:-100])


def test_an_io_error_loses_only_the_affected_blocks(tmp_path: Path) -> None:
    sound = write_sst(tmp_path / "x.sst", RECORDS).read_bytes()
    second = list(SstReader(BytesReader(sound), "x.sst").blocks())[1]

    class BadDisk(BytesReader):
        def read_at(self, offset: int, length: int) -> bytes:
            if offset < second.offset + 1 and second.offset + 1 < offset + length:
                raise StorageError("x.sst: cannot be read: input/output error")
            return super().read_at(offset, length)

    reader = BadDisk(sound)
    damage = find_damage(reader, "x.sst", RECORDS[0][0])
    assert [each.handle for each in damage.blocks] == [second]
    assert "input/output" in damage.blocks[0].what
    patched = b"".join(Patch(reader, "x.sst").pieces(damage))
    assert values_of(patched).items() <= dict(RECORDS).items()
    assert len(patched) == len(sound)


def test_a_placeholder_fits_every_block_size(tmp_path: Path) -> None:
    sound = write_sst(tmp_path / "x.sst", RECORDS).read_bytes()
    first = next(SstReader(BytesReader(sound), "x.sst").blocks())
    patch = Patch(BytesReader(sound), "x.sst")
    for size in [*range(40, 400), *range(16_500, 16_600), (1 << 21) + 40]:
        block = LostBlock(type(first)(0, size), b"a", b"b", "")
        assert len(patch.filler(block)) == size + 5


def filtered(table: BlockBasedOptions, *, is_partitioned: bool) -> None:
    table.set_bloom_filter(10, False)
    if is_partitioned:
        table.set_index_type(BlockBasedIndexType.two_level_index_search())
        table.set_partition_filters(True)
        table.set_metadata_block_size(512)


def filters_of(data: bytes) -> list[BlockHandle]:
    sst = SstReader(BytesReader(data), "x.sst")
    found = list[BlockHandle]()
    for name, handle in sst.meta_blocks.items():
        if name.startswith("fullfilter."):
            found.append(handle)
        elif name.startswith("partitionedfilter."):
            found += sst.filter_partitions(handle, sst.properties.index)
    return found


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_a_corrupt_filter_costs_no_key(tmp_path: Path, is_partitioned: bool) -> None:
    path = tmp_path / "x.sst"
    tune = partial(filtered, is_partitioned=is_partitioned)
    data = bytearray(write_sst(path, RECORDS, tune=lambda table, options: tune(table)).read_bytes())
    filters = filters_of(bytes(data))
    assert len(filters) > 3 if is_partitioned else len(filters) == 1
    for handle in filters:
        data[handle.offset + handle.size // 2] ^= 8
    damage, patched = salvaged(bytes(data))
    assert (damage.blocks, damage.filters) == ((), tuple(filters))
    assert salvaged(patched) == (CorruptBlocks(()), patched)
    path.write_bytes(patched)
    options, table = Options(raw_mode=True), BlockBasedOptions()
    tune(table)
    options.set_block_based_table_factory(table)
    store = Rdict(str(tmp_path / "store"), options)
    store.ingest_external_file([str(path)])
    assert [store.get(key) for key, _ in RECORDS] == [value for _, value in RECORDS]
    assert store.get(RECORDS[0][0] + b"x") is None
    store.close()
