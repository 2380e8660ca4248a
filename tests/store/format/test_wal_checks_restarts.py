"""WAL validation accepts the effects of restarts and ingestion, but still finds corruption."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from rocksdict import (
    AccessType,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
    WriteBatch,
    WriteOptions,
)

from bkctl.codec.log import read_records, split_into_blocks, write_records
from bkctl.errors import CorruptionError
from bkctl.store.format.manifest import read_manifest
from bkctl.store.format.wal_reader import read_batches
from tests.store.format.wal_summary import read_wal
from tests.store.held import held
from tests.store.logged import FAMILIES, State


def opened(path: Path, manifest_size: int = 1 << 20) -> Rdict:
    """Open a store without automatic compactions, and with a size limit for its MANIFEST."""
    options = {name: Options(raw_mode=True) for name in FAMILIES}
    for each in options.values():
        each.set_disable_auto_compactions(True)
    default = options.pop("default")
    default.create_if_missing(True)
    default.create_missing_column_families(True)
    default.set_max_manifest_file_size(manifest_size)
    access = AccessType.read_write()
    return Rdict(str(path), default, column_families=options, access_type=access)


def put(db: Rdict, family: str, *keys: bytes) -> None:
    """Write the keys in one batch, each with itself as its value."""
    batch = WriteBatch(raw_mode=True)
    for key in keys:
        batch.put(key, key, db.get_column_family_handle(family))
    db.write(batch)


def ingest(db: Rdict, folder: Path, key: bytes) -> None:
    """Ingest an SST file with the value `new` into the default CF."""
    writer = SstFileWriter(Options(raw_mode=True))
    writer.open(str(folder / "new.sst"))
    writer[key] = b"new"
    writer.finish()
    db.ingest_external_file([str(folder / "new.sst")], IngestExternalFileOptions())


def killed(db: Rdict, path: Path) -> Path:
    """Copy the open store at `path` as a kill would leave it, and then close the original."""
    copy = path.with_name(f"{path.name}-killed")
    shutil.copytree(path, copy)
    db.close()
    return copy


def pairs(family: str, *keys: bytes) -> State:
    """Return the records that `put` writes for these keys."""
    return {(family, key): key for key in keys}


def test_a_restarted_store_is_valid(tmp_path: Path) -> None:
    path = tmp_path / "store"
    db = opened(path)
    for family in ("default", "write", "raft"):
        put(db, family, b"za", b"zb")
    # RocksDB now flushes one family after the other, the newest writes last.
    path = killed(db, path)
    db = opened(path)
    put(db, "lock", b"zc", b"zd")
    expected = pairs("lock", b"zc", b"zd")
    for family in ("default", "write", "raft"):
        expected |= pairs(family, b"za", b"zb")
    assert held(killed(db, path)) == expected


def test_ingestions_missing_from_a_new_manifest_are_not_a_gap(
    tmp_path: Path,
) -> None:
    path = tmp_path / "store"
    db = opened(path, manifest_size=100)
    put(db, "raft", b"holds all logs back")
    put(db, "default", b"za", b"zb")
    ingest(db, tmp_path, b"za")  # after a flush, and with it a new log, as memory has the key
    put(db, "default", b"za", b"zb")
    db.flush()
    db.compact_range(None, None)
    for _ in range(3):
        put(db, "lock", b"zc", b"zd")
        db.get_column_family("lock").flush()  # each begins a MANIFEST
    path = killed(db, path)
    logs = [read_wal(log, int(log.stem)) for log in sorted(path.glob("*.log"))]
    assert logs[0].next is not None
    assert logs[1].first == logs[0].next + 1
    expected = pairs("raft", b"holds all logs back") | pairs("lock", b"zc", b"zd")
    assert held(path) == expected | pairs("default", b"za", b"zb")


def test_decreasing_sequence_numbers_are_not_corruption(tmp_path: Path) -> None:
    path = tmp_path / "store"
    db = opened(path)
    put(db, "raft", b"holds all logs back")
    put(db, "default", b"za", b"zb", b"zc", b"zd")
    db.flush()
    for number in range(6):
        put(db, "write", b"z%d" % number)
    path = killed(db, path)
    log = max(path.glob("*.log"))
    batches = list(read_batches(log, int(log.stem)))
    # From the fourth of six on, as if a file had been taken meanwhile; and all of them, by two.
    for number, batch in enumerate(batches):
        sequence = int.from_bytes(batch[:8], "little") - (4 if number > 2 else 2)
        batches[number] = sequence.to_bytes(8, "little") + batch[8:]
    log.write_bytes(b"".join(write_records(batches)))
    expected = pairs("raft", b"holds all logs back") | pairs("default", b"za", b"zb", b"zc", b"zd")
    assert held(path) == expected | pairs("write", *(b"z%d" % number for number in range(6)))


def test_an_impossible_sequence_number_is_corruption(tmp_path: Path) -> None:
    path = tmp_path / "store"
    db = opened(path)
    put(db, "default", b"za")
    path = killed(db, path)
    log = max(path.glob("*.log"))
    (batch,) = read_batches(log, int(log.stem))
    log.write_bytes(b"".join(write_records([batch, b"\xff" * 8 + batch[8:], batch])))
    with pytest.raises(CorruptionError, match=f"{log.name}.*too high"):
        held(path)


def test_a_missing_oldest_wal_file_is_detected_after_another_cf_was_flushed(tmp_path: Path) -> None:
    path = tmp_path / "store"
    db = opened(path)
    put(db, "raft", b"za", b"zb")
    put(db, "default", b"za", b"zb")
    db.flush()
    put(db, "default", b"zc", b"zd")
    put(db, "raft", b"zc", b"zd")
    # All that came before the newest log is in files, but for what `default` got.
    db.get_column_family("raft").flush()
    put(db, "default", b"ze", b"zf")
    path = killed(db, path)
    oldest = min(path.glob("*.log"))
    assert len(held(path)) == 10
    oldest.unlink()
    with pytest.raises(CorruptionError, match=f"{oldest.name}.*missing"):
        held(path)


def test_a_killed_startup_leaves_a_wal_file_that_continues_a_torn_one(
    tmp_path: Path,
) -> None:
    path = tmp_path / "store"
    db = opened(path)
    put(db, "default", b"za", b"zb")
    put(db, "default", b"zc", b"zd")
    path = killed(db, path)
    torn = max(path.glob("*.log"))
    os.truncate(torn, torn.stat().st_size - 1)
    shutil.copytree(path, tmp_path / "started")
    begun = max(killed(opened(tmp_path / "started"), tmp_path / "started").glob("*.log"))
    # The log is there before the MANIFEST that says that the older one is flushed.
    shutil.copy(begun, path)
    assert read_wal(path / begun.name, int(begun.stem)).first == 3
    assert held(path) == pairs("default", b"za", b"zb")
    assert held(path, point_in_time=True) == pairs("default", b"za", b"zb")


def test_older_rocksdb_may_delete_wal_files_that_an_idle_cf_names(tmp_path: Path) -> None:
    path = tmp_path / "store"
    db = opened(path)
    for _ in range(3):
        put(db, "default", b"za", b"zb")
        db.flush()
    put(db, "default", b"zc", b"zd")
    path = killed(db, path)
    manifest = path / (path / "CURRENT").read_text().strip()
    # Which logs are kept, they do not tell; a record of its own does: 9, 0, 3, next file, 10, log.
    records = list(read_records(split_into_blocks(manifest.read_bytes()), manifest))
    told = [record for record in records if record[:3] + record[4:5] != b"\x09\x00\x03\x0a"]
    assert len(told) == len(records) - 3
    manifest.write_bytes(b"".join(write_records(told)))
    assert read_manifest(manifest.read_bytes(), manifest).min_log_number == 4
    assert held(path) == pairs("default", b"za", b"zb", b"zc", b"zd")


@pytest.mark.parametrize(
    ("steps", "is_explained"),
    [
        ("flush ingest skip", True),
        ("ingest skip flush", True),
        ("flush ingest skip ingest skip", True),
        ("flush ingest skip skip", False),
        ("ingest flush write flush skip", False),
        ("flush skip write flush ingest", False),
    ],
)
def test_an_ingestion_may_leave_its_reserved_sequence_number_unused(
    tmp_path: Path, steps: str, is_explained: bool
) -> None:
    """A write without the WAL stands in for the reservation, which only TiKV's RocksDB makes."""
    db, unlogged = opened(tmp_path / "store"), WriteOptions()
    unlogged.disable_wal = True
    put(db, "raft", b"holds all logs back")
    put(db, "default", b"za")
    for number, step in enumerate([*steps.split(), "write"]):
        if step == "flush":
            db.flush()
        elif step == "ingest":
            ingest(db, tmp_path, b"zz%d" % number)
        elif step == "skip":
            db.delete(b"zb", unlogged)
        else:
            put(db, "default", b"za")
    path = killed(db, tmp_path / "store")
    if is_explained:
        assert pairs("default", b"za").items() <= held(path).items()
    else:
        with pytest.raises(CorruptionError, match=r"sequence numbers .* are missing"):
            held(path)
