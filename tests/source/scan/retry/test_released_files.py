"""Test backups of a running store whose compactions would fill its volume."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bkctl.backup.pipeline import take_backup
from bkctl.commands.history.sources import HistorySources, open_history
from bkctl.errors import LowSpaceError, TempSpaceError
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.backup_dir.report import Report
from bkctl.source import schema_lookup
from bkctl.source import stores as opening
from bkctl.source.dispatch.local_executor import backup_workers
from bkctl.source.dispatch.needed_files import UnfinishedRanges
from bkctl.source.results import RangeFailure, RunResult
from bkctl.source.scan import run
from bkctl.source.scan.retry import new_snapshots
from bkctl.source.scan.retry.loop import retry_failures
from bkctl.source.scan.retry.released_files import NewSnapshots, Renewals
from bkctl.store.datadir.released_files import mark_released, mark_stopped
from bkctl.store.datadir.volume import Volume
from bkctl.store.snapshot.space_guard import ReleaseCause, SpaceGuard
from bkctl.verdict.notice import routine
from examples.tikv_store import TikvStore
from tests.support.forked import worker_ids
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
    """Make the snapshot's disk space limit so tight that holding any deleted file exceeds it."""
    monkeypatch.setattr(Volume, "is_endangered", lambda _, free, deleted, written=0: deleted > 0)
    monkeypatch.setattr(Volume, "limits_writing", lambda _, free: False)


def new_store(tmp_path: Path, gc_year: int | None = None) -> Path:
    make_store(tmp_path / "store", ROWS, gc_year)
    return tmp_path / "store"


def disturbed(
    store: Path,
    after: int,
    disturb: Callable[[list[int]], None],
    event: str = "range_started",
    **options: Any,
) -> tuple[Report, list[str]]:
    """Back up a store, and call `disturb` with the workers' IDs at `event` number `after`.

    Files are saved in the background, so all ranges can have been read before the first is done.
    """
    done: Iterator[int] = iter(range(1, 1000))
    notes: list[str] = []
    with backup_workers(1) as executor:

        def on_event(name: str) -> None:
            if name == event and next(done) == after:
                disturb(worker_ids(executor.pool))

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

        report, notes = disturbed(store, 10, disturb, "range_done", resolve_locks=True)
    assert (report.status, report.total_kvs, notes) == ("ok", TABLES * ROWS, [])
    assert [each.key for each in report.decided_locks] == [secondary]


@pytest.mark.usefixtures("tight")
def test_a_backup_continues_from_a_new_snapshot(tmp_path: Path) -> None:
    store = new_store(tmp_path, gc_year=2000)
    report, notes = released_once(store)
    assert ["taking a new snapshot" in str(note) for note in notes] == [True]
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


def release_in(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, times: int = 1) -> None:
    """Make the first calls of a function fail as if its snapshot had been released."""
    real, left = getattr(owner, name), iter(range(times))

    def failing(*args: Any, **options: Any) -> Any:
        if next(left, None) is not None:
            raise LowSpaceError("released")
        return real(*args, **options)

    monkeypatch.setattr(owner, name, failing)


def test_a_release_while_opening_or_planning_brings_a_new_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = new_store(tmp_path, gc_year=2000)
    release_in(monkeypatch, opening, "open_request")
    release_in(monkeypatch, opening, "plan_reads")
    release_in(monkeypatch, run, "prepare_lock_resolution")
    release_in(monkeypatch, new_snapshots, "open_for_retry")
    report, notes = disturbed(store, 0, lambda _: None)
    assert notes == [routine("released; taking a new snapshot")] * 4
    assert_exact(report, store)


@pytest.mark.parametrize(
    ("times", "message"),
    [(1, "nothing holds back GC.*run the command again"), (4, "4 times in a row")],
)
def test_opening_is_not_repeated_without_gc_held_or_without_end(
    times: int, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release_in(monkeypatch, opening, "open_request", times)
    with pytest.raises(LowSpaceError, match=f"^released; .*{message}"):
        disturbed(new_store(tmp_path), 0, lambda _: None, gc_safe_point=1)
    assert not (tmp_path / "repo/b").exists()


def test_a_release_while_table_names_are_looked_up_brings_a_new_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    brange = BackupRange(Region(2, b"", b"", RegionEpoch(1, 1)), b"", b"", is_raw=False)
    results = [RunResult(), RunResult(failures=[RangeFailure(brange, "low_space", "released")])]
    monkeypatch.setattr(schema_lookup, "_plan", lambda *_: None)
    monkeypatch.setattr(schema_lookup, "scan_plan", lambda *_, **__: results.pop())
    store = new_store(tmp_path, gc_year=2000)
    report, notes = disturbed(store, 0, lambda _: None, read_window=lambda _: (b"", b""))
    assert (report.status, notes) == ("ok", [routine("released; taking a new snapshot")])


def test_opening_is_not_repeated_if_temporary_files_fill_the_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = ReleaseCause("full", is_renewable=False)
    monkeypatch.setattr(SpaceGuard, "start", lambda guard: setattr(guard, "release", full))
    with pytest.raises(TempSpaceError, match=r"^full$"):
        disturbed(new_store(tmp_path, gc_year=2000), 0, lambda _: None)


def test_workers_stop_writing_although_their_files_are_readable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = new_store(tmp_path, gc_year=2000)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def stop(workers: list[int]) -> None:
        (folder,) = tmp_path.glob("bkctl-view-*")
        mark_released(folder, "full")
        mark_stopped(folder)

    report, notes = disturbed(store, 1, stop)
    assert ({(each.kind, each.message) for each in report.errors}, notes) == (
        {("storage", "full")},
        [],
    )
    assert report.total_kvs <= 3 * ROWS + 1


@pytest.mark.parametrize("is_renewable", [False, True])
def test_a_full_destination_ends_the_ranges_of_the_other_stores_too(is_renewable: bool) -> None:
    def source(answer: ReleaseCause | None) -> Any:
        return SimpleNamespace(is_live=True, keep_only=lambda needs: answer)

    release = ReleaseCause("full", is_renewable)
    ranges = UnfinishedRanges([source(release), source(None)], ())
    ranges.update()
    assert ranges.release_of(0) == release
    assert ranges.release_of(1) == (None if is_renewable else release)


def test_ranges_shrink_and_the_run_ends_if_new_snapshots_bring_no_progress() -> None:
    brange = BackupRange(Region(2, b"", b"", RegionEpoch(1, 1)), b"", b"", is_raw=False)
    asked: list[int] = []

    def again(ranges: list[BackupRange], split_factor: int) -> RunResult:
        asked.append(split_factor)
        failures = [RangeFailure(brange, "low_space", "released")]
        return RunResult(done=int(len(asked) == 3), failures=failures)

    renewals = Renewals(lambda message: None, has_plain_keys=False)
    result = retry_failures(again([], 0), [NewSnapshots(again, renewals)])
    assert asked == [0, 4, 16, 16, 64, 256, 1024]
    assert ["4 times in a row" in each.message for each in result.failures] == [True]
