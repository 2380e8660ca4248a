"""Stores with unusual directories, or in an unusual moment, are neither corrupt nor misread."""

import re
import shutil

import pytest

from bkctl.source.scan.retry import by_cause
from examples.tikv_store import TikvStore, _Change, _versioned_key
from tests.support.console import bkctl
from tests.support.real_stores import truth, unpack
from tests.support.take_backup import backup

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


def configure(store, key, value):
    path = store / "last_tikv.toml"
    path.write_text(re.sub(rf"(?m)^{key} = .*", f'{key} = "{value}"', path.read_text()))


def back_up(name, *options):
    window = truth(name)["windows"][0]
    done = bkctl("backup", *options, "--storage", "noop://", "--end-ts", window["end_ts"], "--json")
    return done, not done.code and done.document["crc64xor"] == window["crc64xor"]


def test_titan_is_read_in_its_configured_directory(tmp_path):
    (store,) = unpack("txn-titan", tmp_path)
    configure(store, "dirname", tmp_path / "blobs")
    moved = (store / "db/titandb").rename(tmp_path / "moved")
    done, _ = back_up("txn-titan", "--db", store)
    assert (done.code, "titan.dirname" in done.stderr, "corrupt" in done.stderr) == (2, True, False)
    moved.rename(tmp_path / "blobs")
    done, is_exact = back_up("txn-titan", "--db", store)
    assert (is_exact, "assumes that its Titan directory" in done.stderr) == (True, True)


def test_one_wal_counts_for_one_store(tmp_path):
    stores, shared = unpack("txn-three", tmp_path), tmp_path / "wal-tikv1"
    for store in stores:
        configure(store, "wal-dir", shared)
        (own := tmp_path / f"wal-{store.name}").mkdir()
        for path in store.glob("db/*.log"):
            shutil.move(path, own)
        for path in store.glob("db/OPTIONS-*"):
            path.write_text(
                path.read_text().replace("[DBOptions]", f"[DBOptions]\nwal_dir={shared}")
            )
    done, _ = back_up("txn-three", "--db", tmp_path / "tikv?")
    assert (done.code, "3 stores name this WAL directory" in done.stderr) == (2, True)
    assert "assumes that its WAL" in back_up("txn-three", "--db", stores[0])[0].stderr
    own = (f"--wal-dir={store}={tmp_path}/wal-{store.name}" for store in stores)
    assert back_up("txn-three", "--db", tmp_path / "tikv?", *own)[1]


def test_one_raft_log_counts_for_one_store(tmp_path):
    stores = unpack("txn-three", tmp_path)
    logs = [shutil.move(e / "raft-engine", tmp_path / f"log{n}") for n, e in enumerate(stores)]
    for store in stores:
        configure(store, "dir", logs[0])
    dbs = "--db", tmp_path / "tikv?"
    for done in back_up("txn-three", *dbs)[0], bkctl("doctor", *dbs):
        assert (done.code, "3 stores name this Raft log" in done.stderr) == (2, True)
    assert back_up("txn-three", *dbs, "--raft-dir", f"tikv1={logs[0]}")[0].code
    assert "assumes that its Raft log" in back_up("txn-three", "--db", stores[0])[0].stderr
    own = (f"--raft-dir={store}={log}" for store, log in zip(stores, logs, strict=True))
    assert back_up("txn-three", *dbs, *own)[1]


@pytest.mark.parametrize("pauses", [1, 2, None])
def test_a_backup_waits_for_the_cleanup_of_a_dropped_table(tmp_path, monkeypatch, pauses):
    waited = []

    def pause(seconds, *others):
        waited.append(seconds)
        if len(waited) == pauses:
            store._write(_Change("write", _versioned_key(b"dropped", 11), None))

    monkeypatch.setattr("bkctl.store.snapshot.snapshot.is_open", lambda path: True)
    monkeypatch.setattr(by_cause, "pause_for", pause)
    with TikvStore(tmp_path / "db") as store:
        for key in b"dropped", b"kept":
            store.must_prewrite_put(key, bytes(300), key, 10)
            store.must_commit(key, 10, 11)
        store._write(_Change("default", _versioned_key(b"dropped", 10), None))
        report = backup(tmp_path / "db", tmp_path / "repo", end_ts=20)
    assert len(waited) == (pauses or 2)
    assert [each.kind for each in report.errors] == ([] if pauses else ["corruption"])
    assert report.total_kvs == (1 if pauses else 0)
