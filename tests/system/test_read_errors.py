"""A read that fails, or a file that vanishes, must not look like an absence of data."""

from __future__ import annotations

import contextlib
import errno
import itertools
import math
import os

import pytest
from rocksdict import Options, Rdict

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.settings import find_round_settings
from bkctl.codec.log import write_records
from bkctl.errors import (
    BkctlError,
    ReadError,
    StoreReadError,
    TempSpaceError,
    UnsupportedStoreError,
)
from bkctl.process.folders import PrivateFolder
from bkctl.process.host.host_errors import rocksdb_host_failure
from bkctl.raft.raft_apply.rocks_kv import RocksKv
from bkctl.source.gc_check import latest_pairs
from bkctl.storage.local import LocalStorage
from bkctl.store.datadir.last_write import last_write
from bkctl.store.datadir.open_and_link import is_open
from bkctl.store.format.wal_files import HeldLogs, matching_files
from bkctl.store.snapshot.wal_replay import flush_logs_in_process
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.system.repositories import backed_up, site

pytestmark = pytest.mark.usefixtures("one_process")
__all__ = ["backed_up", "site"]


def fail(monkeypatch, function, path, code):
    real = getattr(os, function)

    def failing(given, *args, **options):
        if str(given) == str(path):
            raise OSError(code, os.strerror(code), str(path))
        return real(given, *args, **options)

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.EMFILE])
def test_a_store_whose_lock_cannot_be_tested_is_neither_running_nor_stopped(
    tmp_path, monkeypatch, code
):
    assert not is_open(tmp_path)
    (tmp_path / "LOCK").touch()
    assert not is_open(tmp_path)
    fail(monkeypatch, "open", tmp_path / "LOCK", code)
    with pytest.raises(BkctlError, match="LOCK: this file, which shows whether TiKV is running"):
        is_open(tmp_path)


def test_a_wal_file_that_cannot_be_examined_is_not_deleted(tmp_path, monkeypatch):
    (tmp_path / "000005.log").touch()
    logs = HeldLogs(tmp_path)
    logs.open_listed(0, 6, 0)
    fail(monkeypatch, "stat", tmp_path / "000005.log", errno.EIO)
    with pytest.raises(StoreReadError, match=r"000005\.log"):
        logs.measure()
    logs.close()


def test_a_directory_that_cannot_be_listed_is_not_empty(tmp_path, monkeypatch):
    (tmp_path / "000005.log").touch()
    assert matching_files(tmp_path, "*.log") == [tmp_path / "000005.log"]
    fail(monkeypatch, "listdir", tmp_path, errno.EACCES)
    with pytest.raises(PermissionError):
        matching_files(tmp_path, "*.log")


def test_an_unreadable_wal_file_in_lost_is_damage(tmp_path, monkeypatch):
    store = tmp_path / "store"
    with TikvStore(store) as tikv:
        tikv.set_regions([(1, b"", b"", 1)])
    (log := store / "lost/000003.log").parent.mkdir()
    log.write_bytes(b"".join(write_records([(1).to_bytes(8, "little") + bytes(4)])))
    command = "backup", "--db", store, "--storage", "noop://"
    assert bkctl(*command).code == 0
    fail(monkeypatch, "open", log, errno.EIO)
    done = bkctl(*command)
    assert (done.code != 0, log.name in done.stderr) == (True, True), done.stderr


def test_a_store_that_cannot_be_listed_has_no_time_of_its_last_write(tmp_path, monkeypatch):
    (tmp_path / "CURRENT").touch()
    fail(monkeypatch, "listdir", tmp_path, errno.EIO)
    with pytest.raises(StoreReadError):
        last_write(tmp_path)


@pytest.mark.parametrize(("stores", "unreadable"), [(1, 1), (2, 1), (3, 1), (5, 2)])
def test_only_another_replica_makes_up_for_an_unreadable_safe_point(stores, unreadable):
    class Store(int):
        replica_statuses = ()

        def records(self, *bounds):
            if self < unreadable:
                raise StoreReadError("Input/output error")
            return ()

    with contextlib.nullcontext() if stores == 3 else pytest.raises(StoreReadError):
        assert list(latest_pairs([*map(Store, range(stores))], b"a", b"b")) == []


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("IO error: While pread offset 0 len 9: {}/1.sst: Input/output error", StoreReadError),
        ("Corruption: IO error: While fsync: {}/2.sst: Input/output error", TempSpaceError),
        ("Invalid argument: wal_dir not found: {}", TempSpaceError),
        ("Corruption: Corrupted compressed block contents: Zlib", UnsupportedStoreError),
        ("Invalid argument: db has more levels than options.num_levels", UnsupportedStoreError),
        ("Corruption: block checksum mismatch in {}/1.sst", type(None)),
    ],
)
def test_rocksdb_blames_the_data_only_for_its_own_faults(tmp_path, text, error):
    with PrivateFolder("bkctl-x-", tmp_path) as snapshot:
        (snapshot / "1.sst").symlink_to(tmp_path / "1.sst")
        assert type(rocksdb_host_failure(text.format(snapshot), tmp_path, snapshot)) is error


def bad_sector(monkeypatch, *paths, times=math.inf):
    pread, bad, failures = os.pread, {each.stat().st_ino for each in paths}, itertools.count()

    def failing(fd, *args):
        if os.fstat(fd).st_ino in bad and next(failures) < times:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(fd, *args)

    monkeypatch.setattr(os, "pread", failing)


@pytest.mark.parametrize("files", ["report.json", "*"])
@pytest.mark.parametrize(("name", "code"), [("incr", 1), ("full", 1), ("old", 0)])
def test_only_an_unneeded_backup_may_be_unreadable(site, tmp_path, monkeypatch, files, name, code):
    bad_sector(monkeypatch, *(site.repo / name).glob(files))
    out = "--to", tmp_path / "out"
    for command in ("restore", "latest", *out), ("scan", "latest"), ("verify",), ("status",):
        done = site.run(*command)
        assert (done.code, "Input/output error" in done.stderr) == (code, True), command
        assert "corrupt" not in done.stderr
    assert site.run("verify", "--all").code == 1
    assert site.run("scan", "full" if name == "old" else "old").code == 0
    assert not list(site.repo.glob(".bkctl-checks/*.findings"))


def test_unreadable_findings_are_not_taken_for_none(site, monkeypatch):
    site.flip("full")
    assert site.run("verify").code == 5
    bad_sector(monkeypatch, *site.repo.glob(".bkctl-checks/*.findings"))
    assert site.run("status").code == 1
    done = site.backup("next", 3, "--incremental")
    assert (done.document["start_ts"], len(done.stderr.splitlines())) == (0, 1), done.stderr
    assert site.run("status").code == 0


def test_two_errors_are_no_finding(site, monkeypatch):
    bad_sector(monkeypatch, min(site.repo.glob("full/*.sst")), times=2)
    assert (site.run("verify").code, site.run("status").code) == (0, 0)


def test_an_unreadable_old_backup_stops_neither_a_copy_nor_a_round(site, tmp_path, monkeypatch):
    assert bkctl("copy", site.repo, tmp_path / "copy").code == 0
    bad_sector(monkeypatch, *tmp_path.glob("copy/old/backup*"))
    done = bkctl("copy", site.repo, tmp_path / "copy")
    assert (done.code, "Input/output error" in done.stderr) == (0, True), done.stderr
    folder = PartsFolder(LocalStorage(tmp_path / "copy"), "old")
    assert find_round_settings(folder) is None
    (tmp_path / "copy/old/backupmeta").unlink()
    with pytest.raises(ReadError):
        find_round_settings(folder)


@pytest.mark.parametrize("open_snapshot", [RocksKv, flush_logs_in_process])
def test_a_failed_lookup_does_not_make_a_snapshot_an_empty_store(
    tmp_path, monkeypatch, open_snapshot
):
    class Failing:
        """Opens a database whose CURRENT cannot be found, as RocksDB also concludes from EACCES."""

        list_cf = Rdict.list_cf

        def __new__(cls, path, *options, **named):
            os.rename(f"{path}/CURRENT", tmp_path / "CURRENT")
            return Rdict(path, *options, **named)

    with PrivateFolder("bkctl-x-", tmp_path) as snapshot:
        db = Rdict(str(snapshot), Options(raw_mode=True))
        db[b"key"] = b"value"
        db.close()
        for wal in snapshot.glob("*.log"):
            wal.unlink()
        monkeypatch.setattr("rocksdict.Rdict", Failing)
        monkeypatch.setattr("bkctl.raft.raft_apply.rocks_kv.Rdict", Failing)
        with pytest.raises(TempSpaceError, match="CURRENT"):
            open_snapshot(snapshot, tmp_path)
