"""SST files that are made from a WAL without RocksDB, against those that RocksDB makes of it."""

from __future__ import annotations

import os
import random
import shutil
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from rocksdict import Options, Rdict, SstFileWriter, WriteBatch

from bkctl.codec import strings
from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.log import BLOCK_SIZE, write_records
from bkctl.errors import CorruptionError, TempSpaceError
from bkctl.process.folders import PrivateFolder
from bkctl.process.workers.helper import Helper
from bkctl.store.datadir import open_and_link
from bkctl.store.datadir.log_cache import CACHE_PREFIX, LogCache
from bkctl.store.format import memtable, wal_chunks
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.scan.decoded_blocks import records
from bkctl.store.scan.table_cache import SstTable
from bkctl.store.snapshot import wal_copies, wal_tables
from tests.store.held import held, in_view
from tests.store.logged import FAMILIES, make_logged_store


class InProcess:
    """Stands in for the subprocess, so that it sees the test's small sizes."""

    def __init__(self, make, *more) -> None:
        self.ask = make()

    def close(self) -> None:
        pass


@pytest.fixture
def made(monkeypatch) -> list:
    """Convert WALs of any size in small pieces, and list the results."""
    results, convert = [], wal_copies.convert_logs

    def noting(*args):
        results.append(convert(*args))
        return results[-1]

    monkeypatch.setattr(wal_copies, "convert_logs", noting)
    monkeypatch.setattr(wal_copies, "_CONVERTED_FROM", 1)
    monkeypatch.setattr(wal_tables, "Helper", InProcess)
    monkeypatch.setattr(wal_tables, "keep_memory", lambda: None)
    monkeypatch.setattr(wal_tables, "FLUSH_BUFFER", 100_000)
    monkeypatch.setattr(wal_chunks, "CHUNK_SIZE", 4 * BLOCK_SIZE)
    monkeypatch.setattr(memtable, "_ENCODED_BYTES", 20_000)
    return results


@contextmanager
def killed(path: Path) -> Iterator[Rdict]:
    """Yield a new store, and leave a copy of it at `path` that was not closed."""
    options = Options(raw_mode=True)
    options.create_missing_column_families(True)
    families = {name: Options(raw_mode=True) for name in FAMILIES}
    for each in families.values():
        each.set_disable_auto_compactions(True)
    db = Rdict(f"{path}-open", options, column_families=families)
    yield db
    shutil.copytree(f"{path}-open", path)
    db.close()


def replayed(path: Path) -> tuple[dict, int]:
    """Return the newest record of each key in the replayed files, and the last sequence number."""
    newest = {}
    with Source(SourceOptions(path)) as source:
        for file in filter(source.is_replayed, source.live_files()):
            table = SstTable(source.open_live(file), file)
            found = records([table.read(0, len(table), 1 << 30)])
            keys, trailers = found.keys.tolist(), found.trailers.tolist()
            assert (file.smallest_key, file.largest_key) == (keys[0], keys[-1])
            assert file.smallest_sequence == min(trailers) >> 8
            assert file.largest_sequence == max(trailers) >> 8
            assert table.properties.num_deletions == sum(not each & 0xFF for each in trailers)
            table.close()
            for key, *record in zip(keys, trailers, found.values.tolist(), strict=True):
                newest[file.family, key] = max(record, newest.get((file.family, key), []))
        return newest, source.last_sequence


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(4))
def test_the_records_are_those_that_rocksdb_flushes(seed, made, tmp_path, monkeypatch) -> None:
    if seed % 2:
        monkeypatch.setattr(strings, "_MAX_PADDED", 1)
    rng, model = random.Random(seed), {}
    keys = [b"z" + bytes(rng.choices(b"\0\1\xfe", k=rng.randrange(6))) for _ in range(300)]
    keys += [b"z" * size for size in (127, 128, 3000)]
    with killed(tmp_path / "db") as db:
        for number in range(400):
            batch = WriteBatch(raw_mode=True)
            for name in rng.choices(FAMILIES, k=rng.choice([1, 3, 40])):
                key, handle = rng.choice(keys), db.get_column_family_handle(name)
                if rng.random() < 0.3:
                    batch.delete(key, handle)
                    model.pop((name, key), None)
                else:
                    long = rng.choice([16383, 16384, 70_000])
                    size = long if rng.random() < 0.01 else rng.choice([0, 1, 127, 128, 300])
                    model[name, key] = rng.randbytes(size)
                    batch.put(key, model[name, key], handle)
            db.write(batch)
            if number % 90 == 89:
                db.get_column_family(rng.choice(FAMILIES[:3])).flush(True)
        del batch, handle
    converted = replayed(tmp_path / "db")
    assert len(made[0].files) > len(FAMILIES)
    assert held(tmp_path / "db") == model
    monkeypatch.setattr(wal_copies, "_CONVERTED_FROM", 1 << 40)
    monkeypatch.setattr(wal_copies, "_FILTERED_FROM", 1 << 40)
    assert converted == replayed(tmp_path / "db")


def test_a_subprocess_converts_the_wal_up_to_a_torn_write(made, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(wal_tables, "Helper", Helper)
    with killed(tmp_path / "db") as db:
        db[b"large"], db[b"torn"] = bytes(3 << 20), b"value"
    (log,) = (tmp_path / "db").glob("*.log")
    os.truncate(log, log.stat().st_size - 1)
    assert held(tmp_path / "db") == {("default", b"large"): bytes(3 << 20)}
    assert made[0].files


def test_a_file_may_be_ingested_between_the_writes(made, tmp_path) -> None:
    writer = SstFileWriter(Options(raw_mode=True))
    writer.open(str(tmp_path / "new.sst"))
    writer[b"x"] = b"ingested"
    writer.finish()
    with killed(tmp_path / "db") as db:
        db[b"a"] = db[b"x"] = b"old"
        db.flush(True)
        db.delete(b"a")
        db.ingest_external_file([str(tmp_path / "new.sst")])
        db[b"b"] = b"new"
    with Source(SourceOptions(tmp_path / "db")) as source:
        assert source.missing("default", [b"a", b"b", b"x"]) == (b"a",)
        assert dict(source.records("default", b"a", b"y")) == {b"b": b"new", b"x": b"ingested"}
    assert made[0].files


def test_a_range_deletion_is_left_to_rocksdb(made, tmp_path) -> None:
    with killed(tmp_path / "db") as db:
        for number in range(9):
            db[b"k%d" % number] = bytes(50_000)
        db.delete_range(b"k1", b"k9")
    with Source(SourceOptions(tmp_path / "db")) as source:
        assert in_view(source.db_dir, source.path) == {("default", b"k0"): bytes(50_000)}
        assert not list(source.db_dir.glob("*.replayed"))
    assert made == [None]


def test_a_reused_sequence_number_is_left_to_rocksdb(made, tmp_path) -> None:
    with killed(tmp_path / "db") as db:
        db[b"a"], db[b"b"], db[b"c"] = b"1", b"2", b"3"
    (log,) = (tmp_path / "db").glob("*.log")
    *batches, last = read_batches(log, int(log.stem))
    log.write_bytes(b"".join(write_records([*batches, batches[-1][:8] + last[8:]])))
    assert len(held(tmp_path / "db")) == 3
    assert made == [None]


@pytest.mark.parametrize("has_titan", [False, True])
def test_a_blob_index_keeps_its_type(has_titan: bool) -> None:
    chunk = wal_chunks._joined([struct.pack("<QI", 7, 2) + b"\x11\1k\2\1i" + b"\4\1\1l"], 0)
    found = memtable.writes_by_family(chunk, [0], has_titan=has_titan)
    if has_titan:
        assert (found[0].trailers.tolist(), found[0].values.tolist()) == ([7 << 8 | 17], [b"\1i"])
    else:
        assert found is None


def test_damage_is_reported_as_it_is_for_a_copy(made, tmp_path, monkeypatch) -> None:
    store = make_logged_store(tmp_path / "db", random.Random(1))
    content = bytearray(store.logs[1].read_bytes())
    content[100] ^= 1
    store.logs[1].write_bytes(content)
    with pytest.raises(CorruptionError, match=store.logs[1].name) as converting:
        held(store.path)
    monkeypatch.setattr(wal_copies, "_CONVERTED_FROM", 1 << 40)
    with pytest.raises(CorruptionError) as copying:
        held(store.path)
    assert (len(made), str(converting.value)) == (1, str(copying.value))


def test_the_wal_is_copied_if_a_file_does_not_fit(made, tmp_path, monkeypatch) -> None:
    def refuse(directory: Path, *more) -> None:
        if list(directory.glob("*.replayed")):
            raise TempSpaceError("full")

    monkeypatch.setattr(wal_tables, "require_temp_space", refuse)
    store = make_logged_store(tmp_path / "db", random.Random(1))
    assert held(store.path) == store.states[-1]
    assert made == [None]


@pytest.mark.parametrize("jobs", [1, 2])
def test_the_wal_is_copied_by_this_process_without_proc(jobs, made, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(open_and_link, "_PROC", tmp_path / "unmounted")
    monkeypatch.setattr(wal_copies, "_FILTERED_FROM", 1)
    monkeypatch.setattr(wal_copies, "_JOB_BYTES", 1)
    store = make_logged_store(tmp_path / "db", random.Random(1))
    with Source(SourceOptions(store.path, tmp_path, jobs=jobs)) as source:
        assert in_view(source.db_dir, source.path) == store.states[-1]
    assert not made


@pytest.mark.thorough
@pytest.mark.parametrize("salvages", [False, True])
def test_later_snapshots_of_a_command_reuse_the_files(salvages, made, tmp_path) -> None:
    store = make_logged_store(tmp_path / "db", random.Random(1))
    with PrivateFolder(CACHE_PREFIX, tmp_path) as folder:
        cache = LogCache(folder, random_cipher())
        for each in (False, salvages, False):
            with Source(SourceOptions(store.path, tmp_path, cache=cache, salvages=each)) as source:
                assert in_view(source.db_dir, source.path) == store.states[-1]
    assert len(made) == 1
