"""A read that fails, or a file that vanishes, must not look like an absence of data."""

from __future__ import annotations

import errno
import os

import pytest

from bkctl.codec.log import write_records
from bkctl.errors import SourceError
from bkctl.store.datadir.open_and_link import is_open
from bkctl.store.format.wal_files import HeldLogs, matching_files
from examples.tikv_store import TikvStore
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def fail(monkeypatch, function, path, code):
    real = getattr(os, function)

    def failing(given, *args, **options):
        if str(given) == str(path):
            raise OSError(code, os.strerror(code), str(path))
        return real(given, *args, **options)

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.EMFILE, errno.ENOENT])
def test_a_store_whose_lock_cannot_be_tested_counts_as_running(tmp_path, monkeypatch, code):
    (tmp_path / "LOCK").touch()
    assert not is_open(tmp_path)
    fail(monkeypatch, "open", tmp_path / "LOCK", code)
    assert is_open(tmp_path) == (code != errno.ENOENT)


def test_a_wal_file_that_cannot_be_examined_is_not_deleted(tmp_path, monkeypatch):
    (tmp_path / "000005.log").touch()
    logs = HeldLogs(tmp_path)
    logs.open_listed(0, 6, 0)
    fail(monkeypatch, "stat", tmp_path / "000005.log", errno.EIO)
    with pytest.raises(SourceError, match=r"000005\.log"):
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
