"""Test that a failure in a joined range affects only the original range that caused it."""

from __future__ import annotations

import errno
import json
import os
import shutil
import signal
from bisect import bisect
from functools import partial
from itertools import count, pairwise
from operator import attrgetter
from pathlib import Path

import pytest

from bkctl.backup.pipeline import take_backup
from bkctl.errors import SourceError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX
from bkctl.mvcc.scan import snapshot_scan
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.repository.backup_dir.checkpoint import read_checkpoints
from bkctl.source.worker import txn_range
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import Source, SourceOptions
from bkctl.verify.level import Level
from bkctl.verify.verifier import Verifier
from examples.tikv_store import TikvStore
from tests.support.backup_model import MAX_TS, History
from tests.support.forked import started
from tests.support.inline_execution import at_once
from tests.support.take_backup import Quiet, backup, files_of, request

__all__ = ["at_once"]

pytestmark = pytest.mark.thorough

REGIONS, ROWS = 120, 10
END_TS = 100


def key_of(region: int, row: int = 0) -> bytes:
    return b"r%03d-%03d" % (region, row)


BOUNDS = [b"", *(key_of(region) for region in range(1, REGIONS))]


@pytest.fixture(scope="module")
def history() -> History:
    """Rows in all regions but each tenth, some of them with long values."""
    history = History()
    for region in range(REGIONS):
        for row in range(ROWS if region % 10 else 0):
            key = key_of(region, row)
            history.must_prewrite_put(key, key * (1 if row % 5 else 60), key, 10)
            history.must_commit(key, 10, 11 + region)
    return history


@pytest.fixture(scope="module")
def made(history: History, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a read-only directory with a store that has `history`, and its Region map."""
    folder = tmp_path_factory.mktemp("made")
    with TikvStore(folder / "store") as tikv:
        bounds = enumerate(pairwise([*BOUNDS, b""]), 1)
        tikv.set_regions([(number, *keys, 1) for number, keys in bounds])
        tikv.write_region_map(folder / "store.regions.json")
        with tikv.batched():
            history.replay(tikv)
    return folder


@pytest.fixture
def store(made: Path, tmp_path: Path) -> Path:
    """Return a copy of the shared store that the test may modify."""
    shutil.copytree(made, tmp_path, dirs_exist_ok=True)
    return tmp_path / "store"


@pytest.mark.parametrize("start_ts", [0, 50])
def test_joined_ranges_hold_the_same_data_as_separate_ones(
    start_ts: int, history: History, store: Path, tmp_path: Path
) -> None:
    window = {"start_ts": start_ts, "end_ts": END_TS}
    together = backup(store, tmp_path / "r", name="together", jobs=2, **window)
    alone = backup(store, tmp_path / "r", name="alone", batch_size=1, **window)
    expected = history.expected(start_ts, END_TS)
    for report in (together, alone):
        assert (report.status, report.ranges.done) == ("ok", report.ranges.total)
        assert (report.total_kvs, report.crc64xor) == (expected.kvs, expected.crc64xor)

    assert len(files_of(tmp_path / "r", "together")) < len(files_of(tmp_path / "r", "alone")) / 2
    with Verifier(parse_storage(str(tmp_path / "r")), Level.DEEP, 1) as verifier:
        assert verifier.verify("together", Quiet()).status == "ok"


def test_a_lock_fails_its_own_range(store: Path, tmp_path: Path) -> None:
    with TikvStore(store) as tikv:
        tikv.must_prewrite_put(key_of(33, 5), b"v", b"p", 20)
        tikv.must_prewrite_put(key_of(34, 5), b"v", b"p", END_TS + 1)

    report = backup(store, tmp_path / "r", end_ts=END_TS, name="b")
    assert [(each.region_id, each.kind) for each in report.errors] == [(34, "key_is_locked")]
    assert report.ranges.done == REGIONS - 1


def test_corruption_fails_only_its_range_and_leaves_no_files(store: Path, tmp_path: Path) -> None:
    with TikvStore(store) as tikv:
        tikv.write_record(key_of(33, 5), 30, b"?")

    repository = tmp_path / "r"
    report = backup(store, repository, end_ts=END_TS, name="b")
    assert [(each.region_id, each.kind) for each in report.errors] == [(34, "corruption")]
    assert report.ranges.done == REGIONS - 1
    recorded = read_checkpoints(LocalStorage(repository), "b")
    named = {file.name for each in recorded for file in each.files}
    assert named == {path.name for path in (repository / "b").glob("*.sst")}


def test_backup_with_joined_ranges_can_be_resumed(
    history: History, store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = tmp_path / "r"

    def unpublished(self: object, *args: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("bkctl.repository.backup_dir.directory.BackupDir.publish", unpublished)
    with pytest.raises(KeyboardInterrupt):
        backup(store, repository, end_ts=END_TS, name="b")
    recorded = read_checkpoints(LocalStorage(repository), "b")
    assert len(recorded) < REGIONS / 2
    monkeypatch.undo()

    # Of a record, only what is whole counts.
    lost = recorded[5].files[0]
    (repository / "b" / lost.name).unlink()
    report = backup(store, repository, end_ts=END_TS, name="b", resume=True)
    lost_regions = bisect(BOUNDS, recorded[5].end_key) - bisect(BOUNDS, recorded[5].start_key)
    assert lost_regions > 1
    assert report.resumed == REGIONS - lost_regions
    assert (report.status, report.ranges.done) == ("ok", REGIONS)
    assert report.crc64xor == history.expected(0, END_TS).crc64xor
    stored = {path.name for path in (repository / "b").glob("*.sst")}
    assert stored == {file.name for file in files_of(repository, "b")}


@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize("error", [MemoryError(), OSError(errno.EMFILE, ""), SourceError("fails")])
@pytest.mark.parametrize(
    "failing", ["_open_output", "_recorder_of", "EntryScanner._next_batch", "pick"]
)
@pytest.mark.parametrize("batch_size", [None, 8], ids=["joined", "separate"])
def test_a_failed_range_leaves_no_keys_to_the_next_range(
    history, store, tmp_path, monkeypatch, error, failing, batch_size
):
    # The first call of `pick` gets the records of all ranges in the shared scan.
    module, name, number = (txn_range, failing, 2)
    if failing == "pick":
        module, name, number = snapshot_scan, "Picker.pick", 0
    original, calls = attrgetter(name)(module), count()

    def fails_once(*args):
        if next(calls) == number:
            raise error
        return original(*args)

    monkeypatch.setattr(f"{module.__name__}.{name}", fails_once)
    run = partial(backup, store, tmp_path / "r", end_ts=END_TS, name="b", batch_size=batch_size)
    report = run()
    assert next(calls) > number
    if report.status != "ok":
        report = run(resume=True)
    expected = history.expected(0, END_TS)
    assert report.status == "ok"
    assert (report.total_kvs, report.crc64xor) == (expected.kvs, expected.crc64xor)


def test_worker_death_fails_only_the_range_being_scanned(store: Path, tmp_path: Path) -> None:
    begun = list[str]()

    def kill_at_the_fifth(event: str) -> None:
        begun.append(event)
        if begun.count("range_started") == 5 and event == "range_started":
            os.kill(started("bkctl-worker-")[0], signal.SIGKILL)

    asked = request(store, tmp_path / "r", end_ts=END_TS, name="b")
    report = take_backup(asked, Quiet(kill_at_the_fifth))
    assert report.ranges.failed <= 1
    assert report.ranges.done + report.ranges.failed == REGIONS


def test_shared_scan_continues_into_the_next_range(store: Path) -> None:
    regions = json.loads(store.with_name("store.regions.json").read_text())["regions"]
    ends = [b"z" + bytes.fromhex(region["end_key"]) for region in regions[:-1]] + [b"{"]
    counts = []
    with Source(SourceOptions(store)) as source:
        database = open_database(source.db_dir, source.path)
        scanner = EntryScanner(database, DATA_PREFIX, DATA_END, 0, MAX_TS)
        for end in ends:
            batches = iter(partial(scanner.scan_entries, 0, end), None)
            counts.append(sum(batch.size for batch in batches))
        del scanner
        database.close()
    assert counts == [ROWS if region % 10 else 0 for region in range(REGIONS)]
