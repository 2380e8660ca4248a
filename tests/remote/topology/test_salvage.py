"""Test that damaged stores on other hosts give the same backup as on this machine."""

from __future__ import annotations

import fcntl
import shutil
from contextlib import ExitStack

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import versioned_key
from bkctl.remote.dask import open_stores
from tests.cluster.commands import Write
from tests.remote.dask.stores import figures, window_options
from tests.store.at_rest import encrypt_store
from tests.support.console import bkctl
from tests.support.real_stores import truth, unpack
from tests.support.remote.commands import run
from tests.support.soak import IS_SOAK, some
from tests.support.source.replicated_stores import END_TS, KEYS, ROWS, corrupt, make_stores
from tests.support.ssh_hosts import SshHosts
from tests.support.store.lost_folder import set_aside
from tests.support.system.sst_files import sst_files
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.thorough

ABANDONED = b"D" + bytes([2 * len(KEYS[3])]) + KEYS[3] + b"\x19\x01"
LOCKED = {("lock", b"z" + encode(KEYS[10])): ABANDONED}


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(open_stores, "spread_over_stores", lambda choices, *_: choices)
    with SshHosts(tmp_path / "home") as found:
        yield found


def two_corrupt_and_a_lock_and_a_lagging_third(folder, locks=(LOCKED,) * 3):
    """Only the third store has the rows, but it lacks the last entry of the Raft log."""
    newest = Write("write", versioned_key(b"new", 20)[1:], b"P\x0av\x01x")
    logs = [[(6, None), (6, newest)]] * 2 + [[(6, None)]]
    first, second, _ = stores = make_stores(folder, *locks, logs=logs)
    corrupt(first, "write", KEYS[3])
    corrupt(second, "default", KEYS[3])
    corrupt(second, "write", KEYS[7])
    return stores, (), 0, ROWS | {b"new": b"x"}


def a_lost_primary_key(folder):
    stores = make_stores(folder, LOCKED, LOCKED, LOCKED)
    for store in stores:
        corrupt(store, "write", KEYS[3])
    return stores, ("--skip-damaged",), 8, None


def a_quorum_that_needs_salvage(folder):
    *stores, down = make_stores(folder)
    shutil.rmtree(down)
    (stores[0] / "db" / "CURRENT").unlink()
    return stores, (), 0, ROWS


def no_manifests_and_no_raft_log(folder):
    stores = make_stores(folder)
    for path in (*(stores[0] / "db").glob("MANIFEST-*"), *(stores[1] / "db").glob("MANIFEST-*")):
        path.unlink()
    shutil.rmtree(stores[2] / "raft-engine")
    return stores, ("--skip-damaged", "--recovery", "rebuild"), 8, ROWS


def a_single_store_without_region_records(folder):
    store = make_stores(folder)[0]
    for path in sst_files(store / "db", "raft"):
        path.write_bytes(b"")
    return [store], ("--skip-damaged", "--recovery", "rebuild"), 8, ROWS


def a_corrupt_lock(folder):
    stores = make_stores(folder, LOCKED, LOCKED, LOCKED)
    (path,) = sst_files(stores[0] / "db", "lock")
    data = bytearray(path.read_bytes())
    data[5] ^= 1
    path.write_bytes(data)
    return stores, (), 0, ROWS


def set_aside_files_and_missing_values(folder):
    no_value = {("write", versioned_key(b"new", 20)): b"P\x0a"}
    stores = make_stores(folder, no_value, no_value, no_value)
    (path,) = sst_files(stores[0] / "db", "write")
    set_aside(stores[0], path, keeps_manifest=True)
    return stores, ("--skip-damaged",), 8, ROWS


@pytest.mark.parametrize(
    "damage",
    some(
        two_corrupt_and_a_lock_and_a_lagging_third,
        a_lost_primary_key,
        a_single_store_without_region_records,
        soak=(
            a_quorum_that_needs_salvage,
            no_manifests_and_no_raft_log,
            a_corrupt_lock,
            set_aside_files_and_missing_values,
        ),
    ),
)
def test_the_hosts_save_as_much_as_local_stores(hosts, tmp_path, damage):
    stores, options, code, rows = damage(tmp_path)
    hosts.add(stores)
    options = "--name", "x", "--end-ts", END_TS, "--jobs", 1, "--json", *options
    remote = run(hosts, "backup", "--storage", tmp_path / "remote", *options)
    local = bkctl("backup", "--db", *stores, "--storage", tmp_path / "local", *options)
    assert (remote.code, local.code) == (code, code), remote.stderr + local.stderr
    name = remote.document["name"]
    saved = dict(pairs_of(tmp_path / "remote", name))
    assert saved == dict(pairs_of(tmp_path / "local", name))
    assert rows is None or saved == rows
    assert doubts(remote.document) == doubts(local.document)
    findings = "repairs" if len(stores) > 1 else "uncertain"
    assert "TiKV 127.0.0.1:20160: " in str(remote.document[findings])


def test_a_store_without_a_raft_log_is_named_and_the_others_are_read(hosts, tmp_path):
    stores = make_stores(tmp_path)
    shutil.rmtree(stores[2] / "raft-engine")
    hosts.add(stores)
    options = "--name", "x", "--end-ts", END_TS, "--jobs", 1
    done = run(hosts, "backup", "--storage", tmp_path / "remote", *options)
    assert done.code == 0, done.stderr
    assert dict(pairs_of(tmp_path / "remote", "x")) == ROWS
    assert f"TiKV 127.0.0.1:20162: {stores[2]}: no Raft log was found" in done.stderr
    assert "20160" not in done.stderr


def doubts(report):
    return [
        [(each["start_key"], each["end_key"]) for each in report.get(kind, ())]
        for kind in ("lost", "uncertain")
    ]


@pytest.mark.skipif(not IS_SOAK, reason="only for make soak")
def test_a_missing_quorum_names_the_skipped_offline_store(hosts, tmp_path):
    hosts.add(make_stores(tmp_path)[:2])
    file = hosts.cluster_dir / "meta.yaml"
    file.write_text(file.read_text().replace("port: 20161", "port: 20161\n    offline: true"))
    done = run(hosts, "backup", "--storage", tmp_path / "to", "--end-ts", END_TS)
    assert done.code == 3
    assert "TiKV 127.0.0.1:20161 was skipped as offline: true, but may still" in done.stderr


@pytest.mark.skipif(not IS_SOAK, reason="only for make soak")
def test_a_real_store_that_died_first_catches_up_across_a_split(hosts, tmp_path):
    stores = unpack("dead3", tmp_path / "real")
    for path in (path for store in stores[:2] for path in (store / "db").glob("*.sst")):
        if len(data := bytearray(path.read_bytes())) > 100_000:
            data[len(data) // 3] ^= 1
            path.write_bytes(data)
    hosts.add(stores)
    window = truth("dead3")["windows"][0]
    options = *window_options(window), "--skip-damaged", "--jobs", 1, "--json"
    remote = run(hosts, "backup", "--storage", tmp_path / "remote", *options)
    local = bkctl("backup", "--db", *stores, "--storage", tmp_path / "local", *options)
    assert remote.code == local.code == 0, remote.stderr + local.stderr
    assert figures(remote.document) == figures(local.document) == figures(window)


@pytest.mark.skipif(not IS_SOAK, reason="only for make soak")
def test_an_export_lists_the_keys_that_no_host_has(hosts, tmp_path):
    hosts.add(a_lost_primary_key(tmp_path)[0])
    options = "--to", tmp_path / "out", "--at", END_TS, "--format", "csv", "--skip-damaged"
    done = run(hosts, "export", *options, "--jobs", 1)
    assert done.code == 8, done.stderr
    assert "outcome is unknown" in (tmp_path / "out" / "damaged-rows.txt").read_text()
    files = (tmp_path / "out").glob("*.csv")
    saved = sum(len(each.read_text().splitlines()) - 1 for each in files)
    assert len(ROWS) - 4 <= saved <= len(ROWS) - 2


@pytest.mark.skipif(not IS_SOAK, reason="only for make soak")
def test_hosts_without_wals_are_compared(hosts, tmp_path):
    stores = unpack("dead3", tmp_path / "real")
    for path in tmp_path.glob("real/*/db/*.log"):
        path.unlink()
    hosts.add(stores)
    done = run(hosts, "backup", "--storage", "noop://", "--skip-damaged", "--jobs", 1, "--json")
    assert done.code == 8, done.stderr
    assert done.document["total_kvs"] > 21_700


@pytest.mark.skipif(not IS_SOAK, reason="only for make soak")
def test_running_encrypted_stores_are_repaired(hosts, tmp_path):
    stores, _, _, rows = two_corrupt_and_a_lock_and_a_lagging_third(tmp_path, locks=())
    with ExitStack() as stack:
        for store in stores:
            encrypted = encrypt_store(store)
            fcntl.lockf(stack.enter_context((store / "db" / "LOCK").open("w")), fcntl.LOCK_EX)
            (store / "last_tikv.toml").write_text(
                f'[security.encryption.master-key]\ntype = "file"\npath = "{encrypted.key_file}"\n'
            )
        hosts.add(stores)
        options = "--name", "x", "--end-ts", END_TS, "--jobs", 1, "--crypter.method", "plaintext"
        done = run(hosts, "backup", "--storage", tmp_path / "remote", *options)
    assert done.code == 0, done.stderr
    assert dict(pairs_of(tmp_path / "remote", "x")) == rows


def test_one_encrypted_store_makes_the_backup_need_a_method(hosts, tmp_path):
    stores, _, _, _ = two_corrupt_and_a_lock_and_a_lagging_third(tmp_path, locks=())
    key_file = encrypt_store(stores[-1]).key_file
    hosts.add(stores)
    options = "--end-ts", END_TS, "--jobs", 1, "--master-key", key_file
    done = run(hosts, "backup", "--storage", tmp_path / "remote", *options)
    assert (done.code, "the store is encrypted at rest" in done.stderr) == (2, True), done.stderr
    assert not (tmp_path / "remote").exists()
