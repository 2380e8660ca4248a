"""Test which evidence is accepted for a backup's recovery point."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from bkctl.source import recovery_point
from examples.tikv_store import TikvStore
from tests.support.console import Outcome, bkctl
from tests.support.remote.deployments import deployed

_HOUR = 3600


def ago(seconds: int) -> int:
    return compose(int((time.time() - seconds) * 1000))


def put(store: TikvStore, key: bytes, value: bytes, ts: int) -> None:
    store.must_prewrite_put(key, value, key, ts)
    store.must_commit(key, ts, ts + 5)


def backup(folder: Path, name: str, *options: object, code: int = 0) -> Outcome:
    at = ("--storage", folder / "repo", "--db", folder / "store", "--name", name)
    outcome = bkctl("backup", *at, "--json", *options)
    assert outcome.code == code, outcome.stderr
    return outcome


def test_idle_store_keeps_the_previous_recovery_point(tmp_path: Path) -> None:
    """The newest commits are gone, as those of a dropped table are, and nobody wrote since."""
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2, b"", b"", 3)])
        put(store, b"kept", b"1", ago(20 * _HOUR))
        put(store, b"dropped", b"2", deleted := ago(2 * _HOUR))
    before = backup(tmp_path, "before", "--end-ts", "-1h").document["complete_through"]
    assert before > ago(3 * _HOUR)
    with TikvStore(tmp_path / "store") as store:
        store.must_prewrite_delete(b"dropped", b"dropped", deleted + 10)
        store.must_commit(b"dropped", deleted + 10, deleted + 15)
        store.collect_garbage(b"dropped", deleted + 20)
    after = backup(tmp_path, "after", "--end-ts", "-5m")
    assert after.document["complete_through"] == before
    latest = bkctl("scan", "--storage", tmp_path / "repo", "--json")
    assert [pair["key"] for pair in latest.document["pairs"]] == [b"kept".hex().upper()]


def test_backup_with_a_clock_hours_behind_does_not_become_latest(tmp_path: Path) -> None:
    """What is asked for as of now is as of long ago, and collection took what was there then."""
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2, b"", b"", 3)])
        put(store, b"key", b"old", ago(3 * _HOUR))
        put(store, b"key", b"new", ahead := ago(-5 * _HOUR))
        store.collect_garbage(b"key", ahead + 10)
    outcome = backup(tmp_path, "behind", "--end-ts", "-5m", code=8)
    assert outcome.document["complete_through"] <= 1
    assert "writes that are later than this machine's current time" in outcome.stderr
    safe_point = "--gc-safe-point", ago(4 * _HOUR)
    known = backup(tmp_path, "known", "--end-ts", "-5m", *safe_point, code=8)
    assert "this machine's current time" not in known.stderr


@pytest.fixture
def crashed(tmp_path: Path) -> Path:
    """Return a store that stopped seconds after a backup, with one more commit than that backup."""
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2, b"", b"", 3)])
        put(store, b"early", b"1", ago(30))
    # No commit is in flight at a TSO that PD has settled.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recovery_point, "IN_FLIGHT", 0)
        backup(tmp_path, "scheduled", "--end-ts", "-20s")
    with TikvStore(tmp_path / "store") as store:
        put(store, b"late", b"2", ago(10))
    return tmp_path


def test_incremental_backup_right_after_a_crash_becomes_latest(crashed: Path) -> None:
    backup(crashed, "last", "--incremental")
    latest = bkctl("scan", "--storage", crashed / "repo", "--json")
    assert [bytes.fromhex(pair["key"]) for pair in latest.document["pairs"]] == [b"early", b"late"]
    assert "ends later" not in latest.stderr


@pytest.mark.thorough
def test_a_backup_over_ssh_tells_a_crashed_store_from_an_older_copy(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2, b"", b"", 3)])
    shutil.copytree(tmp_path / "store", tmp_path / "copy")
    with TikvStore(tmp_path / "store") as store:
        put(store, b"early", b"1", ago(30))
    night = "backup", "--storage", tmp_path / "repo", "--incremental"
    with deployed(tmp_path / "home", [tmp_path / "store"]) as run:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(recovery_point, "IN_FLIGHT", 0)
            scheduled = run(*night, "--end-ts", "-20s").document
        with TikvStore(tmp_path / "store") as store:
            put(store, b"late", b"2", ago(10))
        last = run(*night)
        assert last.document["complete_through"] >= scheduled["complete_through"]
        assert "older copy" not in last.stderr
        latest = bkctl("scan", "--storage", tmp_path / "repo", "--json").document
        assert [bytes.fromhex(pair["key"]) for pair in latest["pairs"]] == [b"early", b"late"]
        shutil.rmtree(tmp_path / "store")
        (tmp_path / "copy").rename(tmp_path / "store")
        assert "older copy" in run(*night).stderr


def test_latest_names_a_later_backup_that_it_skips(crashed: Path) -> None:
    backup(crashed, "last")
    latest = bkctl("scan", "--storage", crashed / "repo")
    assert "using backup scheduled. Backup last ends later" in latest.stderr
    assert "ends later" not in bkctl("scan", "scheduled", "--storage", crashed / "repo").stderr
