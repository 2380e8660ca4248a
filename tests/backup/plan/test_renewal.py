"""Test backups of a running store whose compactions would fill its volume."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.dispatch.local_executor import backup_workers
from bkctl.backup.dispatch.range_failure import RangeFailure
from bkctl.backup.pipeline import take_backup
from bkctl.backup.plan.renewal import Renewals, continue_after_release
from bkctl.commands.history.sources import HistorySources, open_history
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.backup_dir.report import Report
from bkctl.store.datadir.volume import Volume
from examples.tikv_store import TikvStore
from tests.support.running_store import (
    END_TS,
    TABLES,
    key_of,
    make_store,
    pinned,
    running,
    wait_until,
)
from tests.support.take_backup import Quiet, backup, files_of, request

pytestmark = pytest.mark.thorough

ROWS = 200


@pytest.fixture
def tight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make any deleted file too much for the volume."""
    monkeypatch.setattr(Volume, "is_endangered", lambda _, free, deleted, written=0: deleted > 0)
    monkeypatch.setattr(Volume, "limits_writing", lambda _, free: False)


def new_store(tmp_path: Path, gc_year: int | None = None) -> Path:
    make_store(tmp_path / "store", ROWS, gc_year)
    return tmp_path / "store"


def disturbed(
    store: Path, after: int, disturb: Callable[[list[int]], None], **options: Any
) -> tuple[Report, list[str]]:
    """Back up a store, and call `disturb` with the workers' IDs once `after` ranges are done."""
    done: Iterator[int] = iter(range(1, 1000))
    notes: list[str] = []
    with backup_workers(1) as executor:

        def on_event(name: str) -> None:
            if name == "range_done" and next(done) == after:
                disturb(executor.pool.process_ids)

        options = {"end_ts": END_TS, "name": "b", "jobs": 1, "batch_size": 1} | options
        asked = request(store, store.parent / "repo", piece_size=50_000, **options)
        report = take_backup(asked, Quiet(on_event), lambda: False, executor, notes.append)
    return report, notes


def released_once(store: Path, **options: Any) -> tuple[Report, list[str]]:
    with running(store) as compact:

        def disturb(workers: list[int]) -> None:
            compact()
            wait_until(lambda: not pinned(store, workers))

        return disturbed(store, 1, disturb, **options)


def assert_exact(report: Report, store: Path) -> None:
    expected = backup(store, store.parent / "quiet", end_ts=END_TS)
    assert report.status == "ok", report.errors
    assert (report.total_kvs, report.crc64xor) == (expected.total_kvs, expected.crc64xor)
    repository = store.parent / "repo"
    stored = {path.name for path in (repository / "b").rglob("*.sst")}
    assert stored == {Path(file.name).name for file in files_of(repository, "b")}


def test_files_of_finished_ranges_are_released_but_primary_keys_stay(tmp_path: Path) -> None:
    store = tmp_path / "store"
    primary, secondary = key_of(0, 50), key_of(TABLES - 1, 50)

    def leave_lock(made: TikvStore) -> None:
        for key in (primary, secondary):
            made.must_prewrite_put(key, b"committed", primary, 30)
        made.must_commit(primary, 30, 31)

    make_store(store, ROWS, add=leave_lock)
    with running(store) as compact:
        count = len(list(store.glob("*.sst")))

        def disturb(workers: list[int]) -> None:
            compact()
            wait_until(lambda: len(pinned(store, workers)) < count * 0.8)

        report, notes = disturbed(store, 10, disturb, resolve_locks=True)
    assert (report.status, report.total_kvs, notes) == ("ok", TABLES * ROWS, [])
    assert [each.key for each in report.decided_locks] == [secondary]


@pytest.mark.usefixtures("tight")
def test_a_backup_continues_from_a_new_snapshot(tmp_path: Path) -> None:
    store = new_store(tmp_path, gc_year=2000)
    report, notes = released_once(store)
    assert ["taking a new snapshot" in note for note in notes] == [True]
    assert_exact(report, store)


@pytest.mark.usefixtures("tight")
def test_without_a_gc_safe_point_it_stops_and_can_be_resumed(tmp_path: Path) -> None:
    store = new_store(tmp_path)
    report, _ = released_once(store, gc_safe_point=1)
    assert report.status != "ok"
    assert "nothing holds back GC" in report.errors[0].message
    assert_exact(
        backup(store, tmp_path / "repo", end_ts=END_TS, name="b", resume=True, batch_size=1), store
    )


@pytest.mark.usefixtures("tight")
def test_changes_continue_after_the_last_key_that_was_listed(tmp_path: Path) -> None:
    store, start_ts = tmp_path / "store", END_TS - 10
    keys = [key_of(table, row) for table in range(TABLES) for row in range(0, ROWS, 10)]

    def change(made: TikvStore) -> None:
        for key in keys:
            made.write_record(key, END_TS, b"P\x13v\x01x")

    make_store(store, ROWS, gc_year=2000, add=change)
    with (
        running(store) as compact,
        open_history(HistorySources(db=[str(store)]), start_ts, END_TS) as history,
    ):
        changed = history.changed(b"", b"")
        found = [next(changed).key]
        compact()
        wait_until(lambda: not pinned(store))
        assert found + [each.key for each in changed] == keys


def test_a_destination_on_the_volume_is_not_filled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = new_store(tmp_path, gc_year=2000)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    asked: list[bool] = []

    def is_endangered(volume: Volume, free: int, deleted: int, written: int = 0) -> bool:
        asked.append(written > 150_000)
        return asked[-1]

    monkeypatch.setattr(Volume, "is_endangered", is_endangered)
    monkeypatch.setattr(Volume, "limits_writing", lambda _, free: True)
    with running(store):
        report, notes = disturbed(store, 8, lambda _: wait_until(lambda: any(asked)))
    assert notes == []
    assert f"most of it in {tmp_path / 'repo/b'}" in report.errors[0].message
    # The same volume does not matter once TiKV has stopped.
    shutil.rmtree(tmp_path / "repo")
    assert_exact(backup(store, tmp_path / "repo", end_ts=END_TS, name="b"), store)


def test_ranges_shrink_and_the_run_ends_if_new_snapshots_bring_no_progress() -> None:
    brange = BackupRange(Region(2, b"", b"", RegionEpoch(1, 1)), b"", b"", is_raw=False)
    asked: list[int] = []

    def again(ranges: list[BackupRange], fineness: int) -> RunResult:
        asked.append(fineness)
        failures = [RangeFailure(brange, "low_space", "released")]
        return RunResult(done=int(len(asked) == 3), failures=failures)

    renewals = Renewals(lambda message: None, has_plain_keys=False)
    result = continue_after_release(again([], 0), again, renewals)
    assert asked == [0, 4, 16, 16, 64, 256, 1024]
    assert ["4 snapshots in a row" in each.message for each in result.failures] == [True]
