"""Batch scans of SST files return the same records as RocksDB's iterator."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rocksdict import (
    WriteBatch,
)

from bkctl.codec.strings import pads_well
from bkctl.errors import CorruptionError
from bkctl.store.db.database import Database
from bkctl.store.scan import batch_scan as column_scan
from bkctl.store.scan import merging_scan as merge
from tests.support.soak import rounds
from tests.support.store.scanned_stores import (
    Pairs,
    Store,
    add_a_wide_column,
    by_rocksdb,
    delete_a_range,
    keys,
    opened,
    steps,
)


def by_columns(database: Database, lower: bytes, upper: bytes) -> tuple[Pairs, bool]:
    """Return a batch scan's write CF records, and whether it never fell back to RocksDB."""
    scan = database.scan_columns("write", lower, upper)
    found: Pairs = []
    while (read := scan.take()) is not None:
        assert len(read[0])
        found += zip(read[0].tolist(), read[1].tolist(), strict=True)
    return found, scan.is_merged


@pytest.fixture(params=[1, 200, 1 << 20])
def chunk_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(column_scan, "SCAN_CHUNK", request.param)
    monkeypatch.setattr(column_scan, "SEEK_CHUNK", request.param)
    monkeypatch.setattr(merge, "_MAX_CHUNK", request.param)
    return int(request.param)


@pytest.mark.thorough
@settings(max_examples=rounds(15, soak=300), suppress_health_check=list(HealthCheck))
@given(st.lists(steps, min_size=1, max_size=9), st.sampled_from([2, 4, 5, 6]), keys, keys)
def test_batch_scans_return_the_same_records_as_rocksdb(
    chunk_size: int, changes: list[tuple[str, object]], version: int, low: bytes, high: bytes
) -> None:
    with tempfile.TemporaryDirectory() as folder:
        store = Store(Path(folder) / "store", version)
        for name, argument in changes:
            getattr(store, name)(argument)
        store.close()

        def check(database: Database) -> None:
            for lower, upper in ((b"", b"\xff" * 4), (min(low, high), max(low, high))):
                expected = by_rocksdb(database, lower, upper)
                assert by_columns(database, lower, upper) == (expected, True)

        opened(store.path, check)


def test_versions_kept_for_a_snapshot_are_skipped(chunk_size: int, tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    snapshots = []
    for round_ in range(30):
        store.put([(b"k%d" % i, b"%d" % round_) for i in range(round_, round_ + 5)])
        snapshots.append(store.write.snapshot())
    store.flush()
    snapshots.clear()
    store.close()

    def check(database: Database) -> None:
        found = by_columns(database, b"", b"z")
        assert found == (by_rocksdb(database, b"", b"z"), True)
        assert len(found[0]) == 34

    opened(store.path, check)


@pytest.mark.thorough
def test_many_files_that_overlap_are_merged(chunk_size: int, tmp_path: Path) -> None:
    rng = random.Random(chunk_size)
    store = Store(tmp_path / "store")
    for turn in range(24):
        # Some are dense and short, some reach over all keys.
        numbers = rng.sample(range(100 * turn, 100 * turn + 300 * (1 + turn % 7)), 60)
        store.put([(b"row%05d" % number, b"%d" % turn) for number in numbers])
        store.delete([b"row%05d" % number for number in numbers[:5]])
        store.flush()
    store.close()

    def check(database: Database) -> None:
        for lower in (b"", b"row01000"):
            found, is_merged = by_columns(database, lower, b"row03500")
            assert is_merged
            assert found == by_rocksdb(database, lower, b"row03500")

    opened(tmp_path / "store", check)


def test_small_files_of_one_level_are_read_together(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.ingest({b"k%04d" % i: b"old" for i in range(1000)})
    # Each gets a sequence number of its own, and a place above what it overlaps.
    for first in range(0, 1000, 50):
        store.ingest({b"k%04d" % i: b"new%d" % first for i in range(first, first + 20)})
    store.close()

    def check(database: Database) -> None:
        tables = database.tables("write")
        above = [run for run in tables.runs("write", b"", b"z") if len(run.files) > 1]
        assert [len(run.files) for run in above] == [20]
        assert len({tables.open(file).sequence for file in above[0].files}) == 20
        for lower, upper in ((b"", b"z"), (b"k0110", b"k0455"), (b"k0030", b"k0040")):
            expected = by_rocksdb(database, lower, upper)
            assert by_columns(database, lower, upper) == (expected, True)
        scan = database.scan_columns("write", b"", b"z")
        read = scan.take()
        assert read is not None
        assert len(read[0]) == 1000  # the level above has ended before: it is no bound

    opened(store.path, check)


def test_files_of_level_0_that_do_not_overlap_are_read_as_one_run(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    for first, stop in ((200, 300), (0, 100), (100, 201), (101, 150)):
        store.put([(b"k%04d" % i, b"from %d" % first) for i in range(first, stop)])
        store.flush()
    store.close()

    def check(database: Database) -> None:
        runs = database.tables("write").runs("write", b"", b"z")
        found = [[file.smallest_key for file in run.files] for run in runs]
        assert found == [[b"k0000", b"k0100"], [b"k0101", b"k0200"]]
        expected = by_rocksdb(database, b"", b"z")
        assert by_columns(database, b"", b"z") == (expected, True)

    opened(store.path, check)


def test_a_seek_continues_at_the_given_key(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, b"v") for i in range(1000)])
    store.close()

    def check(database: Database) -> None:
        scan = database.scan_columns("write", b"k0100", b"k0900")
        scan.seek(b"k05")
        read = scan.take()
        assert read is not None
        assert read[0][0] == b"k0500"

    opened(store.path, check)


def test_a_long_key_is_read_without_rocksdb_in_batches_that_pad_well(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, b"v") for i in range(3000)])
    store.flush()
    store.put([(b"k0150" + b"x" * 40_000, b"v")])
    store.close()

    def check(database: Database) -> None:
        assert by_columns(database, b"", b"z") == (by_rocksdb(database, b"", b"z"), True)
        scan = database.scan_columns("write", b"", b"z")
        assert all(pads_well(keys) for keys, _ in iter(scan.take, None))
        scan = database.scan_columns("write", b"", b"z")
        scan.take()
        scan.seek(b"k2999")
        assert [keys.tolist() for keys, _ in iter(scan.take, None)] == [[b"k2999"]]

    opened(store.path, check)


@pytest.mark.parametrize("change", [delete_a_range, add_a_wide_column])
def test_unsupported_features_fall_back_to_rocksdb(
    change: Callable[[Store], None], chunk_size: int, tmp_path: Path
) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, b"v") for i in range(300)])
    store.flush()
    change(store)
    store.close()

    def check(database: Database) -> None:
        assert by_columns(database, b"", b"z") == (by_rocksdb(database, b"", b"z"), False)

    opened(store.path, check)


def test_records_in_memory_are_left_to_rocksdb(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"a", b"1")])
    store.flush()
    batch = WriteBatch(raw_mode=True)
    batch.put(b"b", b"2", store.write.get_column_family_handle("write"))
    store.write.write(batch)
    database = Database(tmp_path / "store", tmp_path)  # replays the log into its memory
    try:
        assert by_columns(database, b"", b"z") == ([(b"a", b"1"), (b"b", b"2")], False)
    finally:
        database.close()
        store.close()


def test_corruption_is_reported_by_rocksdb_and_never_ends_a_scan_silently(
    chunk_size: int, tmp_path: Path
) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, b"v%d" % i) for i in range(300)])
    store.close()
    (file,) = sorted(store.path.glob("*.sst"))
    content = bytearray(file.read_bytes())
    content[1000] ^= 0x40
    file.write_bytes(content)

    def check(database: Database) -> None:
        with pytest.raises(CorruptionError, match="checksum mismatch"):
            by_columns(database, b"", b"z")

    opened(store.path, check)


def test_a_file_that_cannot_be_opened_is_left_to_rocksdb(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, b"v%d" % i) for i in range(300)])
    store.close()
    database = Database(store.path, store.path)
    try:
        for file in store.path.glob("*.sst"):
            file.unlink()
        # RocksDB has it open already.
        assert by_columns(database, b"", b"z") == (by_rocksdb(database, b"", b"z"), False)
    finally:
        database.close()


def test_compressed_blocks_are_kept_only_if_the_writer_can_reuse_them(tmp_path: Path) -> None:
    store = Store(tmp_path / "db")
    store.ingest({b"row%04d" % i: b"value" for i in range(500)})
    store.close()
    kept: dict[str, bool] = {}

    def look(database: Database) -> None:
        for codec in ("", "ZSTD", "LZ4"):
            database.reused_codec = codec
            read = database.scan_columns("write", b"", b"z").take()
            assert read is not None
            kept[codec] = read[1].blocks is not None

    opened(store.path, look)
    assert kept == {"": False, "ZSTD": False, "LZ4": True}
