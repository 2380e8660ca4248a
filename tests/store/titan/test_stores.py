"""Scans of Titan stores match a reference model, with blob indexes in SST files or the WAL."""

from __future__ import annotations

import errno
import os
import random
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from bkctl.errors import (
    BkctlError,
    CorruptionError,
    ShortageError,
    StoreReadError,
    UnsupportedStoreError,
)
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.scan import default_cf_values as long_values
from bkctl.mvcc.scan.raw_scan import RawLayout, RawScanner
from bkctl.raft.raft_apply.rocks_kv import RocksKv
from bkctl.store.datadir import open_and_link as pinning
from bkctl.store.datadir.layout import locate
from bkctl.store.datadir.store_ident import API_V1
from bkctl.store.db.database import Database
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.scan import batch_scan as column_scan
from bkctl.store.scan.table_cache import Tables
from bkctl.store.snapshot import held_files as pins
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.titan import blobs
from examples.tikv_store import TikvStore
from tests.store.titan.blob_writer import BlobFileWriter, deleted, log, next_file
from tests.store.titan.titan_store import MANIFEST, TitanStore
from tests.support.backup_model import History
from tests.support.console import bkctl
from tests.support.histories import histories
from tests.support.mvcc.scans import scan
from tests.support.soak import rounds
from tests.support.store.titan_stores import (
    FORMS,
    NotAsColumns,
    assert_shows,
    figures,
    made,
    many_values,
)

ROUNDS = rounds(25, soak=1000)
EXAMPLES = rounds(3, soak=100)


@pytest.fixture(params=["columns", "lookups", "rows"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Force the method of reading values that the fixture's parameter names."""
    if request.param == "rows":
        monkeypatch.setattr(column_scan, "MergedScan", NotAsColumns)
        monkeypatch.setattr(column_scan, "Lookup", NotAsColumns)
    elif request.param == "lookups":
        monkeypatch.setattr(column_scan, "SCAN_CHUNK", 1)
        monkeypatch.setattr(long_values, "_SAMPLE", 0)
        monkeypatch.setattr(long_values, "_FEW", 0)
    return str(request.param)


@contextmanager
def opened(store: Path) -> Iterator[Any]:
    """Open a snapshot of a store whose WAL is empty, without starting subprocesses."""
    with StoreSnapshot(locate(store)) as view:
        yield SimpleNamespace(db_dir=view.db_dir, path=view.source)


@settings(max_examples=EXAMPLES, suppress_health_check=list(HealthCheck))
@given(histories(), st.booleans())
def test_a_scan_matches_the_model(history: History, flush: bool) -> None:
    newest = max(history.timestamps(), default=0)
    moments = sorted({0, *history.timestamps()})
    with tempfile.TemporaryDirectory() as folder:
        store = made(Path(folder) / "store", history, flush=flush, per_file=2)
        with Source(SourceOptions(store, work_dir=Path(folder))) as source:
            for start_ts in {0, moments[len(moments) // 2]}:
                assert_shows(history, source, start_ts, newest)


def test_all_forms_of_files_are_read(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # So that values are fetched in many goes.
    monkeypatch.setattr(blobs, "_FETCH_BYTES", 5000)
    history = many_values()
    store = made(tmp_path / "store", history)
    with opened(store) as view:
        for window in ((0, 15), (0, 30), (15, 30)):
            assert_shows(history, view, *window)


@pytest.mark.thorough
def test_blob_indexes_in_the_wal_are_read(way: str, tmp_path: Path) -> None:
    history = many_values()
    store = made(tmp_path / "store", history, flush=False)
    assert not list(store.glob("*.sst"))
    with Source(SourceOptions(store)) as source:
        assert_shows(history, source, 0, 30)


@pytest.mark.thorough
@pytest.mark.parametrize("flush", [True, False])
def test_values_that_titan_moved_are_read_where_they_are_now(
    way: str, flush: bool, tmp_path: Path
) -> None:
    history = many_values(60)
    store = TitanStore(tmp_path / "store", per_file=20, forms=FORMS)
    history.replay(store)
    store.flush()
    store.collect()
    store.close(flush=flush)
    assert not (tmp_path / "store" / "titandb" / "000002.blob").exists()
    with Source(SourceOptions(tmp_path / "store")) as source:
        assert_shows(history, source, 0, 30)


def test_rawkv_values_may_be_in_blob_files(way: str, tmp_path: Path) -> None:
    pairs = {b"k%04d" % i: b"%d" % i * (i * 31 % 500) for i in range(500)}
    with TitanStore(tmp_path / "store", forms=FORMS) as store:
        for key, value in pairs.items():
            store.put_raw(key, value)
    with opened(tmp_path / "store") as view:
        database = Database(view.db_dir, view.path)
        scanner = RawScanner(database, "default", b"z", b"{", RawLayout(API_V1, 0, 30))
        found: dict[bytes, bytes] = {}
        while (batch := scanner.scan_batch()) is not None:
            found |= zip(batch[0].trimmed(1, 0).tolist(), batch[1].tolist(), strict=True)
        assert found == pairs
        database.close()


def test_a_range_with_a_missing_blob_file_fails_and_names_the_file(tmp_path: Path) -> None:
    store = made(tmp_path / "store", many_values(), per_file=500)
    blob = store / "titandb" / "000002.blob"
    forgotten = [next_file(3), deleted(2)]
    with (store / "titandb" / MANIFEST).open("ab") as manifest:
        manifest.write(log(forgotten))
    at = ["--db", store, "--region-map", "none", "--storage", tmp_path / "repo", "--name", "b"]
    done = bkctl("backup", *at, "--json")
    assert done.code == 3
    (error,) = done.document["errors"]
    assert error["kind"] == "corruption"
    assert (
        f"{blob}: titandb's MANIFEST does not list this blob file, but the value of 7A"
        in error["message"]
    )
    assert not list((tmp_path / "repo").rglob("backupmeta"))
    shutil.rmtree(store / "titandb")
    done = bkctl("backup", *at, "--name", "d")
    assert done.code == 3
    assert "000002.blob: the blob file is missing, but the value of 7A" in done.stderr


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (lambda blob: blob.unlink(), r"000002\.blob: missing: titandb's MANIFEST lists this file"),
        (
            lambda blob: os.truncate(blob, 100),
            r"000002\.blob: wrong file size: the file is 100 bytes, the MANIFEST says",
        ),
        (lambda blob: (blob.parent / "CURRENT").unlink(), "CURRENT: missing"),
        (lambda blob: (blob.parent / "CURRENT").write_text("x"), "does not name a MANIFEST"),
        (lambda blob: (blob.parent / MANIFEST).unlink(), f"{MANIFEST}: missing"),
    ],
)
def test_missing_or_truncated_files_are_reported_when_the_store_is_opened(
    change: Callable[[Path], object], told: str, tmp_path: Path
) -> None:
    store = made(tmp_path / "store", many_values(20))
    change(store / "titandb" / "000002.blob")
    with pytest.raises(CorruptionError, match=told), opened(store):
        pass


def test_an_empty_titandb_directory_is_ignored(tmp_path: Path) -> None:
    history = many_values(20)
    with TitanStore(tmp_path / "store", min_size=1 << 20) as store:
        history.replay(store)
    shutil.rmtree(tmp_path / "store" / "titandb")
    (tmp_path / "store" / "titandb").mkdir()
    with opened(tmp_path / "store") as view:
        assert_shows(history, view, 0, 30)


def test_a_blob_index_in_another_column_family_is_corruption(tmp_path: Path) -> None:
    store = TitanStore(tmp_path / "store")
    many_values(20).replay(store)
    store.mark("write", b"k00003", 11)
    store.close()
    with (
        opened(tmp_path / "store") as view,
        pytest.raises(CorruptionError, match=r"write has a blob index at key 7A6B"),
    ):
        scan(view, 0, 30)


@pytest.mark.parametrize("flush", [True, False])
def test_every_read_of_the_default_family_is_the_same_without_titan(flush, tmp_path):
    def read(store):
        with Source(SourceOptions(store)) as source:
            records = list(source.records("default", b"z", b"{"))
            keys = [*(key for key, _ in records), versioned_key(b"k00003", 9)]
            with closing(Database(source.db_dir, source.path)) as database:
                scan = database.scan("default", b"z", b"{")
                first = scan.take(2)
                scan.seek(keys[9])
                return {
                    "records": records,
                    "missing": source.missing("default", keys),
                    "get": [database.get("default", key) for key in keys],
                    "has": [database.has("default", key) for key in keys],
                    "last_key": [database.last_key("default", b"z", key) for key in keys],
                    "scan": first + scan.take_bounded(100, 1 << 20),
                }

    history = many_values(20)
    with TikvStore(tmp_path / "plain") as plain:
        history.replay(plain)
    expected = read(tmp_path / "plain")
    assert len(expected["records"]) > 20
    assert read(made(tmp_path / "store", history, flush=flush)) == expected


def test_the_raft_logs_writer_reads_values_in_blob_files(tmp_path):
    store = TitanStore(tmp_path / "store", min_size=1_000)
    many_values(40).replay(store)
    store.close()
    with opened(tmp_path / "store") as view, closing(Database(view.db_dir, view.path)) as database:
        expected = database.scan("default", b"z", b"{").take(100)
    assert {len(value) < 1_000 for _, value in expected} == {True, False}
    kv = RocksKv(tmp_path / "store", tmp_path / "store")
    assert list(kv.records("default", b"z", b"{")) == expected
    kv.finish()


def test_data_that_only_rocksdb_reads_is_an_error_alongside_blob_indexes(tmp_path: Path) -> None:
    store = TitanStore(tmp_path / "store")
    many_values(20).replay(store)
    store.delete_range("default", b"z0", b"z1")
    store.close()
    with (
        opened(tmp_path / "store") as view,
        pytest.raises(
            UnsupportedStoreError, match=r"\.sst: .*holds range deletions, .*; .*Titan blob"
        ),
    ):
        scan(view, 0, 30)


def test_the_snapshot_is_retried_if_titan_replaces_files_concurrently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = many_values(50)
    store = made(tmp_path / "store", history, per_file=20)
    unused = BlobFileWriter(100)
    steps: list[Callable[[], None]] = []

    def add() -> None:
        (store / "titandb" / "000100.blob").write_bytes(unused.finish())
        append(next_file(101) + unused.added())

    def drop() -> None:
        append(next_file(101) + deleted(100))
        (store / "titandb" / "000100.blob").unlink()

    def append(edit: bytes) -> None:
        path = store / "titandb" / MANIFEST
        path.write_bytes(path.read_bytes() + log([edit]))

    def meanwhile(path: Path, size: int, named: str) -> int:
        if steps and path.name == steps_at:
            steps.pop(0)()
        return pinning.open_sized(path, size, named)

    monkeypatch.setattr(pins, "open_sized", meanwhile)
    steps_at = "000002.blob"
    steps.append(add)
    with opened(store) as view:
        assert not steps
        assert "000100.blob" in os.listdir(view.db_dir / "titandb")
        assert_shows(history, view, 0, 30)
    steps_at = "000100.blob"
    steps.append(drop)
    with opened(store) as view:
        assert not steps
        assert "000100.blob" not in os.listdir(view.db_dir / "titandb")
        assert_shows(history, view, 0, 30)


@pytest.mark.thorough
def test_no_changed_byte_produces_a_wrong_backup(tmp_path: Path) -> None:
    history = many_values(120)
    store = made(tmp_path / "store", history, per_file=40)
    expected = history.expected(0, 30)
    whole = expected.kvs, expected.bytes, expected.crc64xor
    files = sorted(path for path in (store / "titandb").iterdir())
    contents = {path: path.read_bytes() for path in files}
    refused = 0
    for seed in range(ROUNDS):
        rng = random.Random(seed)
        path = rng.choice(files)
        content = bytearray(contents[path])
        if rng.random() < 0.2:
            del content[rng.randrange(len(content)) :]
        else:
            for _ in range(rng.choice((1, 1, 3))):
                content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        path.write_bytes(content)
        found = read(store)
        if isinstance(found, str):
            refused += 1
            assert "titandb" in found
            assert "\n" not in found
        else:
            assert found == whole, (seed, path)
        path.write_bytes(contents[path])
    assert refused > ROUNDS // 2


def read(store: Path) -> tuple[int, int, int] | str:
    """Scan a store, and return its totals or the error message."""
    try:
        with opened(store) as view:
            return figures(scan(view, 0, 30)[1])
    except BkctlError as e:
        return str(e)


@pytest.mark.thorough
def test_corrupt_files_with_blob_indexes_are_named_in_the_error(tmp_path: Path) -> None:
    history = many_values(120)
    store = made(tmp_path / "store", history)
    expected = history.expected(0, 30)
    told = 0
    for path in sorted(store.glob("*.sst")):
        content = path.read_bytes()
        for at in range(50, len(content), max(1, len(content) // 8)):
            path.write_bytes(content[:at] + bytes([content[at] ^ 0x10]) + content[at + 1 :])
            found = read(store)
            if isinstance(found, str):
                told += 1
                assert ".sst" in found
            else:
                assert found == (expected.kvs, expected.bytes, expected.crc64xor)
        path.write_bytes(content)
    assert told > 8


@pytest.mark.parametrize("step", ["files", "open"])
@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (OSError(errno.EIO, "Input/output error"), StoreReadError),
        (OSError(errno.EMFILE, "Too many open files"), ShortageError),
        (StoreReadError("000009.sst: cannot be read"), StoreReadError),
    ],
)
def test_a_failed_read_is_not_corruption(tmp_path, monkeypatch, step, failure, expected):
    store = made(tmp_path / "store", many_values(30))
    with opened(store) as view, closing(Database(view.db_dir, view.path)) as database:
        monkeypatch.setattr(Tables, step, Mock(side_effect=failure))
        with pytest.raises(expected, match="cannot be read"):
            database.scan_columns("default", b"z", b"{").take()
