"""Test the output and exit codes of `bkctl list`."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.locking.lock import of_store
from bkctl.repository.locking.owner import Holder, this_process
from bkctl.storage.local import LocalStorage
from tests.support.console import bkctl
from tests.support.real_stores import raw_backup, truth
from tests.support.repository.reports import report


@pytest.fixture
def repository(tmp_path: Path) -> LocalStorage:
    """Return a repository with a chain of two backups, and three backups that are unusable.

    One has no base, one is unfinished, and one is corrupt.
    """
    storage = LocalStorage(tmp_path / "repo")
    for name, start_ts, end_ts in (
        ("full", 0, 1 << 60),
        ("incr", 1 << 60, 1 << 61),
        ("lost", 5, 1 << 61),
        ("torn", 0, 9),
    ):
        backup_dir = BackupDir(storage, name)
        backup_dir.claim(b'{"host": "box", "pid": 42}')
        backup_dir.publish(BackupMeta(7, "", (), start_ts, end_ts), report(name, start_ts, end_ts))
    storage.write("torn/backupmeta", b"\xff")
    BackupDir(storage, "open").claim(b'{"host": "box", "pid": 43}')
    return storage


def test_chains_are_drawn_as_chains(repository: LocalStorage) -> None:
    outcome = bkctl("list", "--storage", repository.url)
    assert outcome.code == 0
    lines = outcome.stdout.splitlines()
    assert lines[0].split() == ["backup", "state", "age", "kind", "size", "files", "kvs"]
    assert any(line.startswith("full ") for line in lines)
    assert any(line.startswith("└─ incr ") for line in lines)
    assert "needs a base backup that ends at 5" in outcome.stdout
    assert "started by host box, pid 43" in outcome.stdout
    assert "not a valid protobuf" in outcome.stdout
    assert lines[-1].startswith("total: 3 complete backups, 1 unfinished, 1 damaged")


def test_a_long_chain_does_not_widen_the_list(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    for night in range(31):
        name, window = f"night-{night:02}", (night, night + 1)
        backup_dir = BackupDir(storage, name)
        backup_dir.claim(b"{}")
        backup_dir.publish(BackupMeta(7, "", (), *window), report(name, *window))
    lines = bkctl("list", "--storage", storage.url).stdout.splitlines()
    named = [line for line in lines if "night-" in line]
    assert [line.index("night-") for line in named] == [0, 3, *[6] * 29]
    assert max(map(len, named)) <= 80


def test_the_time_range_is_shown_as_time_and_tso(repository: LocalStorage) -> None:
    told = bkctl("list", "--storage", repository.url).stdout
    assert "2109-05-15T07:35:11.104Z to 2248-09-26T15:10:22.208Z" in told
    assert f"TSO {1 << 60} to {1 << 61}" in told


def test_json_output_has_the_same_data(repository: LocalStorage) -> None:
    document = bkctl("list", "--storage", repository.url, "--json").document
    backups = {entry["name"]: entry for entry in document["backups"]}
    assert {name: entry["state"] for name, entry in backups.items()} == {
        "full": "complete",
        "incr": "complete",
        "lost": "complete",
        "open": "unfinished",
        "torn": "damaged",
    }
    assert (backups["incr"]["base"], backups["incr"]["orphan"]) == ("full", False)
    assert (backups["lost"]["base"], backups["lost"]["orphan"]) == (None, True)
    assert (backups["full"]["kind"], backups["incr"]["kind"]) == ("full", "incr")
    assert backups["open"]["begun_by"] == {"host": "box", "pid": 43, "started_at": ""}
    assert document["totals"]["backups"] == 3


def test_an_empty_repository_says_so(tmp_path: Path) -> None:
    (tmp_path / "repo").mkdir()
    outcome = bkctl("list", "--storage", tmp_path / "repo")
    assert (outcome.code, "no backups" in outcome.stdout) == (0, True)
    document = bkctl("list", "--storage", tmp_path / "repo", "--json").document
    assert document["backups"] == []


def test_a_missing_repository_is_an_error(tmp_path: Path) -> None:
    outcome = bkctl("list", "--storage", tmp_path / "nowhere")
    assert (outcome.code, outcome.stdout) == (1, "")
    assert "nowhere" in outcome.stderr
    assert len(outcome.stderr.splitlines()) == 1


def test_a_single_backup_of_br_is_listed() -> None:
    real = raw_backup()
    size = truth("rawkv-v1")["raw"]["total_bytes"]
    outcome = bkctl("list", "--storage", real)
    assert "br-raw" in outcome.stdout
    assert "total: 1 complete backup, 14.7 KiB, 2 files, 1,000 kvs" in outcome.stdout
    (entry,) = bkctl("list", "--storage", real, "--json").document["backups"]
    assert (entry["start_key"], entry["end_key"]) == ("6B", "6C")
    assert (entry["files"], entry["total_kvs"], entry["total_bytes"]) == (2, 1000, size)


def begun(storage: LocalStorage, name: str, holder: Holder) -> None:
    settings = {"mode": "txn", "cluster_id": 7, "store_id": 1}
    backup_dir = BackupDir(storage, name)
    backup_dir.claim(json.dumps({**holder.identity(), "settings": settings}).encode())
    storage.write(f"{name}/1/5_write.sst", b"half of it")


def state_of(storage: LocalStorage, name: str) -> tuple[bool | None, int]:
    document = bkctl("list", "--storage", storage.url, "--json").document
    (entry,) = [entry for entry in document["backups"] if entry["name"] == name]
    return entry["running"], entry["size"]


def test_running_and_killed_backups_are_distinguished(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path / "repo")
    here = this_process("backup", time.time())
    begun(storage, "open", here)
    begun(storage, "dead", replace(here, process_started=here.process_started + 1))
    assert state_of(storage, "open") == (True, len(b"half of it"))
    assert state_of(storage, "dead") == (False, len(b"half of it"))
    told = bkctl("list", "--storage", storage.url).stdout.splitlines()
    assert told[1].split()[:2] == ["dead", "unfinished"]
    assert told[2].endswith("that run has ended")
    assert told[3].split()[:2] == ["open", "running"]


def test_a_run_on_another_host_is_known_by_its_heartbeat(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path / "repo")
    theirs = replace(this_process("backup", time.time()), host="other", boot_id="theirs")
    begun(storage, "open", theirs)
    assert state_of(storage, "open")[0] is False
    storage.write(of_store(7, 1).name, theirs.encode())
    assert state_of(storage, "open")[0] is True
    old = replace(theirs, heartbeat_at="2026-01-01T00:00:00Z")
    storage.write(of_store(7, 1).name, old.encode())
    assert state_of(storage, "open")[0] is None
