"""Snapshots of a store that changes its files while they are being opened."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from msgspec import structs
from rocksdict import Options, Rdict, SstFileWriter

from bkctl.codec.log import TornTailError
from bkctl.errors import CancelledError, CorruptionError, TempSpaceError
from bkctl.store.datadir.layout import locate
from bkctl.store.format import manifest, wal_files
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot import capture, snapshot, wal_copies
from bkctl.store.snapshot.snapshot import StoreSnapshot

FAMILIES = ("default", "write", "raft")


class BusyStore:
    """A real RocksDB with a model of its contents."""

    def __init__(self, path: Path, seed: int = 0, manifest_size: int = 1 << 30) -> None:
        def options() -> Options:
            result = Options(raw_mode=True)
            result.create_missing_column_families(True)
            result.set_disable_auto_compactions(True)
            result.set_max_manifest_file_size(manifest_size)
            return result

        self.path, self.rng = path, random.Random(seed)
        self.db = Rdict(str(path), options(), {name: options() for name in FAMILIES})
        # Dropping a handle flushes its column family.
        self.families = {name: self.db.get_column_family(name) for name in FAMILIES}
        self.model = {name: {} for name in FAMILIES}

    def close(self) -> None:
        self.families.clear()
        self.db.close()

    def put(self, name: str, size: int = 20) -> None:
        key, value = b"k%d" % self.rng.randrange(1000), self.rng.randbytes(size)
        self.families[name][key] = self.model[name][key] = value

    def flush(self, name: str = "write") -> None:
        self.put(name)
        self.families[name].flush(True)

    def change(self) -> None:
        """Write to all column families, and then flush, compact or ingest."""
        for name in FAMILIES:
            self.put(name)
        name, kind = self.rng.choice(FAMILIES), self.rng.random()
        if kind < 0.2:
            path, key = self.path.parent / "ingested.sst", b"k%d" % self.rng.randrange(1000)
            writer = SstFileWriter(Options(raw_mode=True))
            writer.open(str(path))
            writer[key] = self.model[name][key] = self.rng.randbytes(20)
            writer.finish()
            self.families[name].ingest_external_file([str(path)])
        elif kind < 0.5:
            self.families[name].compact_range(None, None)
        else:
            self.flush(name)


def before_rounds_end(monkeypatch: pytest.MonkeyPatch, action) -> None:
    """Call `action` in each round, just before the WAL is measured."""
    measure = wal_files.HeldLogs.measure

    def late(self):
        action()
        return measure(self)

    monkeypatch.setattr(wal_files.HeldLogs, "measure", late)


@pytest.mark.thorough
@pytest.mark.parametrize("manifest_size", [1 << 30, 1000])
@pytest.mark.parametrize("seed", range(3))
def test_the_snapshot_is_the_state_of_the_last_round(
    tmp_path, monkeypatch, seed, manifest_size
) -> None:
    store = BusyStore(tmp_path / "db", seed, manifest_size)
    for _ in range(10):
        store.change()
    bursts = [store.rng.randrange(1, 5) for _ in range(12)]
    before_rounds_end(
        monkeypatch, lambda: [store.change() for _ in range(bursts.pop() if bursts else 0)]
    )
    with Source(SourceOptions(store.path)) as source:
        assert not bursts
        assert {name: dict(source.records(name, b"k", b"l")) for name in FAMILIES} == store.model
        assert source.held_back_bytes() == 0
        assert source.unknown_files == () or manifest_size == 1000
    store.close()


def test_each_edit_is_parsed_once_and_the_directory_is_listed_once(tmp_path, monkeypatch) -> None:
    store = BusyStore(tmp_path / "db")
    left, decoded, listed = [20], [], []
    decode, numbers = manifest.decode_edit, capture.file_numbers
    monkeypatch.setattr(manifest, "decode_edit", lambda r: decoded.append(r) or decode(r))
    monkeypatch.setattr(capture, "file_numbers", lambda *a: listed.append(a) or numbers(*a))

    def flush() -> None:
        if left[0]:
            left[0] -= 1
            store.flush()

    before_rounds_end(monkeypatch, flush)
    with StoreSnapshot(locate(store.path)) as view:
        assert len(view.state.live_files) == 20
        assert (len(decoded), len(listed)) == (view.lineage.edits, 1)
    store.close()


def test_the_snapshots_manifest_has_no_history(tmp_path: Path) -> None:
    store = BusyStore(tmp_path / "db")
    for _ in range(40):
        store.families["write"][b"k"] = b"overlaps the other files"
        store.flush()
    store.families["write"].compact_range(None, None)
    with StoreSnapshot(locate(store.path)) as view:
        own = view.db_dir / view.manifest.name
        assert own.stat().st_size < view.manifest.stat().st_size / 5
        assert manifest.read_manifest(own.read_bytes(), own).live_files == view.state.live_files
    store.close()


def test_a_wal_file_that_is_reused_during_the_copy_starts_a_new_round(
    tmp_path, monkeypatch
) -> None:
    store = BusyStore(tmp_path / "db")
    store.put("write")
    put, changes = wal_copies.WalCopies._put, [store.flush]

    def late(self, log, batches) -> None:
        while changes:
            changes.pop()()
            log.path.unlink(missing_ok=True)
        put(self, log, batches)

    monkeypatch.setattr(wal_copies.WalCopies, "_put", late)
    with StoreSnapshot(structs.replace(locate(store.path), recycles_wal=True)) as view:
        assert len(view.state.live_files) == 1
    store.close()


@pytest.mark.parametrize(("ingests", "files"), [(True, 1), (False, 0)])
def test_an_ingestion_during_the_copy_of_a_recycled_wal_starts_a_new_round(
    tmp_path, monkeypatch, ingests, files
) -> None:
    store = BusyStore(tmp_path / "db")
    store.put("raft")
    writer = SstFileWriter(Options(raw_mode=True))
    writer.open(str(tmp_path / "ingested.sst"))
    writer[b"k"] = b"later writes in the WAL depend on this"
    writer.finish()

    def ingest() -> None:
        store.families["default"].ingest_external_file([str(tmp_path / "ingested.sst")])

    put, changes = wal_copies.WalCopies._put, [ingest if ingests else store.flush]

    def late(self, log, batches) -> None:
        while changes:
            changes.pop()()
        put(self, log, batches)

    monkeypatch.setattr(wal_copies.WalCopies, "_put", late)
    with StoreSnapshot(structs.replace(locate(store.path), recycles_wal=True)) as view:
        assert len(view.state.live_files) == files
    store.close()


def test_cancelling_ends_the_rounds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = BusyStore(tmp_path / "db")
    before_rounds_end(monkeypatch, store.flush)
    with pytest.raises(CancelledError):
        StoreSnapshot(locate(store.path), is_cancelled=lambda: len(store.model["write"]) > 3)
    store.close()


def test_a_missing_file_of_a_busy_store_is_reported(tmp_path, monkeypatch) -> None:
    store = BusyStore(tmp_path / "db")
    store.flush()
    (sst,) = store.path.glob("*.sst")
    sst.unlink()
    before_rounds_end(monkeypatch, lambda: len(store.model["write"]) > 3 or store.flush())
    with pytest.raises(CorruptionError, match=f"{sst.name}: missing"):
        StoreSnapshot(locate(store.path))
    store.close()


@pytest.mark.parametrize("is_finished", [True, False])
def test_a_running_store_gets_time_to_finish_a_record(tmp_path, monkeypatch, is_finished) -> None:
    store = BusyStore(tmp_path / "db")
    store.flush()
    store.close()
    (path,) = store.path.glob("MANIFEST-*")
    whole = path.read_bytes()
    path.write_bytes(whole[:-3])
    monkeypatch.setattr(snapshot, "is_open", lambda db_dir: True)
    monkeypatch.setattr(capture.time, "sleep", lambda _: is_finished and path.write_bytes(whole))
    if is_finished:
        with StoreSnapshot(locate(store.path)) as view:
            assert len(view.state.live_files) == 1
    else:
        with pytest.raises(TornTailError):
            StoreSnapshot(locate(store.path))


def test_the_space_for_the_unflushed_writes_is_named(tmp_path, monkeypatch) -> None:
    store = BusyStore(tmp_path / "db")
    for _ in range(6):
        store.put("raft", 1 << 19)
        store.put("write", 1 << 20)
        store.flush()
    free = os.statvfs_result((1, 1, 1 << 40, 3 << 20, 3 << 20, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: free)
    monkeypatch.setattr(wal_copies, "_SPACE_CHECK_BYTES", 1)
    (tmp_path / "work").mkdir()
    with pytest.raises(TempSpaceError, match=r"needs 7 MiB of temporary space.*--work-dir"):
        StoreSnapshot(locate(store.path), tmp_path / "work")
    assert not list((tmp_path / "work").iterdir())
    store.close()
