"""Test that copying stored SST blocks gives the same records as rebuilding them."""

from __future__ import annotations

import random
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Any

import pytest
from rocksdict import BlockBasedOptions, IngestExternalFileOptions, Options, Rdict

from bkctl.codec.memcomparable import encode
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.regions.region_map import RegionMap
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.check.verify import verify_sst
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE
from bkctl.sst.read.reader import FileReader, SstReader
from bkctl.sst.write.writer import Compression
from tests.backup.layered import NEW, OLD, LayeredStore, raw_key
from tests.support.soak import rounds
from tests.support.take_backup import backup, files_of, whole

pytestmark = pytest.mark.thorough

BLOCKS = rounds(2_500, soak=100_000)
"""How many blocks the stores have in all; 100,000 are a thorough test, of some minutes."""
ROWS = max(6000, BLOCKS // 2)
CODECS = ("zstd", "lz4", "zstd", "snappy", "zstd", "none")


Record = tuple[bytes, bytes]


def stored_blocks(paths: Iterable[Path]) -> Iterator[bytes]:
    """All data blocks as they are stored, without their checksums."""
    for path in paths:
        with FileReader(path) as reader:
            for handle in SstReader(reader, path.name, ingested=True).blocks():
                yield reader.read_at(handle.offset, handle.size + BLOCK_TRAILER_SIZE - 4)


def regions(rng: random.Random) -> RegionMap:
    cuts = sorted({raw_key(rng.randrange(ROWS)) for _ in range(rng.randrange(5))})
    bounds = [b"", *map(encode, cuts), b""]
    leader = Peer(1, 1)
    return RegionMap.build(
        Region(n + 1, bounds[n], bounds[n + 1], RegionEpoch(1, 1), (leader,), leader)
        for n in range(len(bounds) - 1)
    )


def described(file: BackupFile) -> tuple[object, ...]:
    """Return a file's CF, key range and totals, which must not depend on block reuse."""
    counts = file.crc64xor, file.total_kvs, file.total_bytes
    return file.cf, file.start_key, file.end_key, *counts


def content(folder: Path, files: list[BackupFile]) -> list[list[Record]]:
    """Assert that each SST file is valid, and return the records of each."""
    found = []
    for file in files:
        with FileReader(folder / file.name) as reader:
            assert verify_sst(reader, file.name) == []
            found.append(list(SstReader(reader, file.name).entries()))
    return found


def by_rocksdb(path: Path, files: list[Path]) -> list[Record]:
    """Ingest SST files of one CF into a new RocksDB at `path`, and return its records."""
    db = Rdict(str(path), Options(raw_mode=True))
    if files:
        db.ingest_external_file(list(map(str, files)), IngestExternalFileOptions())
    records: list[Any] = list(db.items())
    db.close()
    return records


@pytest.fixture(autouse=True)
def _any_mode(monkeypatch):
    """Let the default CF of these transactional stores serve as RawKV data too."""
    monkeypatch.setattr("bkctl.backup.pipeline.require_right_mode", lambda *_: None)


def compare(store: Path, codec: str, **options: Any) -> Iterator[Path]:
    """Assert that backups with and without block reuse agree; yield the files made with reuse."""
    folder = store.parent / "backups"
    (store / "last_tikv.toml").write_text("[storage]\nenable-ttl = false\n")
    found = []
    for name, recompress in (("taken", False), ("anew", True)):
        compression = Compression(codec, recompress=recompress)
        report = backup(store, folder, name=name, compression=compression, **options)
        assert report.status == "ok"
        files = sorted(files_of(folder, name), key=lambda file: (file.cf, file.start_key))
        found.append((list(map(described, files)), content(folder / name, files)))
    assert found[0] == found[1]
    for cf in ("default", "write"):
        paths = [
            folder / "taken" / file.name for file in files_of(folder, "taken") if file.cf == cf
        ]
        of_family = [records for (name, *_), records in zip(*found[0], strict=True) if name == cf]
        assert by_rocksdb(folder / cf, paths) == list(chain.from_iterable(of_family))
    return (folder / "taken").glob("*.sst")


def window(rng: random.Random, number: int) -> dict[str, Any]:
    """Return options for a full, incremental, RawKV or earlier full backup, by `number` % 4."""
    if number % 4 == 2:
        return {"is_raw": True, "start_key": b"\0", "load_regions": whole, "end_ts": NEW}
    region_map = regions(rng)
    return {
        "load_regions": lambda source: (region_map, []),
        "sst_max_size": rng.choice([ROWS * 5, 1 << 30]),
        "start_ts": OLD // 2 if number % 4 == 1 else 0,
        "end_ts": OLD if number % 4 == 3 else NEW,
    }


def test_reusing_blocks_does_not_change_the_records(tmp_path: Path) -> None:
    rng = random.Random(ROWS)
    seen: Counter[str] = Counter()
    taken: Counter[str] = Counter()
    for number, codec in enumerate(cycle(CODECS)):
        if seen.total() >= BLOCKS:
            break
        folder = tmp_path / str(number)
        store = LayeredStore(folder / "store", codec, ROWS, rng)
        store.fill()
        for _ in range(rng.randrange(12)):
            store.change()
        store.close()
        blocks = set(stored_blocks(store.path.glob("*.sst")))
        files = compare(store.path, codec, **window(rng, number))
        seen[codec] += len(blocks)
        taken[codec] += len(blocks & set(stored_blocks(files)))
        shutil.rmtree(folder)
    print(f"of {dict(seen)} blocks, {dict(taken)} were taken over")
    assert taken.total() > seen.total() // 4


class StoreOfLargeBlocks(LayeredStore):
    """A store whose blocks are large enough to be compressed again without re-encoding."""

    def _draw_options(self) -> Options:
        options, table = super()._draw_options(), BlockBasedOptions()
        table.set_block_size(32 << 10)
        table.set_block_restart_interval(self.rng.choice([7, 16]))
        options.set_block_based_table_factory(table)
        return options


def decompressed_blocks(paths: Iterable[Path]) -> Iterator[bytes]:
    for path in paths:
        with FileReader(path) as reader:
            sst = SstReader(reader, path.name, ingested=True)
            yield from map(sst.read_block, sst.blocks())


def test_blocks_with_another_codec_are_only_recompressed(tmp_path: Path) -> None:
    rng = random.Random(ROWS)
    pairs = cycle([("lz4", "zstd"), ("zstd", "none"), ("none", "lz4"), ("snappy", "zstd")])
    seen = taken = 0
    for number, (stored, wanted) in enumerate(islice(pairs, rounds(3, soak=200))):
        store = StoreOfLargeBlocks(tmp_path / str(number) / "store", stored, 6000, rng)
        store.fill()
        for _ in range(rng.randrange(4)):
            store.change()
        store.close()
        blocks = set(decompressed_blocks(store.path.glob("*.sst")))
        files = compare(store.path, wanted, **window(rng, number))
        seen += len(blocks)
        taken += len(blocks & set(decompressed_blocks(files)))
        shutil.rmtree(store.path.parent)
    assert taken > seen // 8
