"""Tests that verifying a backup finds all corruption, and that a failed check never passes."""

from __future__ import annotations

import os
import random
import shutil
import signal
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.process.workers.pool import Emitted, JobLost, WorkerPool
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.loaded_chain import LoadedChain, load_chain
from bkctl.storage.base import Storage
from bkctl.storage.url import parse_storage
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.level import Level
from bkctl.verify.result import Verification
from bkctl.verify.verifier import Verifier
from examples.make_store import END_TS, MID_TS
from examples.tikv_store import TikvStore
from tests.conftest import SampleStore
from tests.support.forked import started
from tests.support.generated_stores import generated_stores
from tests.support.handmade_backups import MadeBackup
from tests.support.oracles import read_oracle, require_shared
from tests.support.soak import some
from tests.support.take_backup import Quiet, backup, files_of, regions_from, whole
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS


def verify(
    repository: Path,
    name: str = "b",
    level: Level = Level.DEEP,
    jobs: int = 1,
    listener: Quiet | None = None,
    against: Against | None = None,
) -> Verification:
    with Verifier(parse_storage(str(repository)), level, jobs) as verifier:
        return verifier.verify(name, listener or Quiet(), against)


def against(store: Path, region_map: Path | None = None) -> Against:
    return Against(SourceOptions(store), regions_from(region_map) if region_map else None)


@pytest.fixture
def repository(sample_store: SampleStore, tmp_path: Path) -> Path:
    """A repository with a backup `b` of the sample store as of its end."""
    backup(sample_store.path, tmp_path / "repo", end_ts=END_TS, name="b")
    return tmp_path / "repo"


def test_a_real_cluster_backup_is_valid() -> None:
    found = verify(require_shared(), "br-raw-v5.2.1")
    assert (found.status, found.files, found.checked_bytes) == ("ok", 2, 6122 + 6161)


@pytest.mark.thorough
@pytest.mark.parametrize("name", some("mvcc-long", soak=("mvcc-short",)))
def test_backups_of_stores_are_valid_and_match_the_store(name: str, tmp_path: Path) -> None:
    stores = generated_stores()
    region_map = stores / f"{name}.regions.json"
    lines = read_oracle(stores / f"{name}.oracle")
    for number, line in enumerate(some(*lines[3:5], soak=tuple(lines))):
        backup(
            stores / name,
            tmp_path,
            start_ts=line.start_ts,
            end_ts=line.end_ts,
            name=f"b{number}",
            sst_max_size=200_000,
        )
        found = verify(tmp_path, f"b{number}", jobs=2, against=against(stores / name, region_map))
        assert found.status == "ok"
        assert found.differences is not None
        assert found.differences.total == 0
        assert found.files == len(files_of(tmp_path, f"b{number}"))


@pytest.mark.thorough
@pytest.mark.parametrize("level", list(Level))
def test_each_level_finds_the_corruption_that_it_checks_for(level: Level, repository: Path) -> None:
    folder = repository / "b"
    first, second, third = sorted(folder.glob("*_write.sst"))[:3]
    first.unlink()
    second.write_bytes(second.read_bytes()[:-7])
    content = bytearray(third.read_bytes())
    content[len(content) // 2] ^= 4
    third.write_bytes(content)
    shutil.copy(second, folder / "stray.sst")
    found = verify(repository, level=level, jobs=2)
    assert found.status == "damaged"
    expected = {first.name, second.name}
    assert "stray.sst" not in {damage.file for damage in found.damages}
    assert any("stray.sst" in note for note in found.notes)
    assert {damage.file for damage in found.damages} >= expected
    assert (third.name in {damage.file for damage in found.damages}) == (level != Level.SIZE)
    assert len(set(found.damages)) == len(found.damages)
    assert sum(damage.what == "is missing" for damage in found.damages) == 1


def test_bit_flips_at_many_offsets_are_all_reported_in_one_run(repository: Path) -> None:
    rng = random.Random(1)
    files = sorted((repository / "b").glob("*.sst"))
    for path in files:
        content = bytearray(path.read_bytes())
        content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        path.write_bytes(content)
    for level in (Level.SHA256, Level.DEEP):
        found = verify(repository, level=level)
        assert {damage.file for damage in found.damages} == {path.name for path in files}


def test_each_level_reports_the_bytes_that_it_read(repository: Path) -> None:
    size = sum(path.stat().st_size for path in (repository / "b").glob("*.sst"))
    assert verify(repository, level=Level.SIZE).checked_bytes == 0
    assert verify(repository, level=Level.SHA256).checked_bytes == size
    assert verify(repository, level=Level.DEEP).checked_bytes == size


def test_a_backup_without_files_is_valid(sample_store: SampleStore, tmp_path: Path) -> None:
    backup(sample_store.path, tmp_path / "repo", end_ts=1, name="b")
    assert verify(tmp_path / "repo").status == "ok"


def test_the_listener_is_notified_of_every_file_pair_and_its_corruption(repository: Path) -> None:
    damaged = min((repository / "b").glob("*_write.sst"))
    damaged.write_bytes(b"no sst file")
    events: list[str] = []
    listener = Quiet(events.append)
    verify(repository, listener=listener)
    assert events[0] == "started"
    assert events[-1] == "finished"
    pairs = {(file.start_key, file.end_key) for file in files_of(repository, "b")}
    assert events.count("range_started") == len(pairs)
    assert events.count("range_done") == len(pairs) - 1
    [message] = listener.failed
    assert message.startswith(damaged.name)


def test_the_newest_is_the_one_that_a_restore_takes(
    sample_store: SampleStore, repository: Path
) -> None:
    backup(sample_store.path, repository, end_ts=MID_TS, name="a")
    os.utime(repository / "b" / "backupmeta", (1, 1))
    (repository / "unfinished").mkdir()
    (repository / "unfinished" / "backup.lock").write_bytes(b"{}")
    with Verifier(parse_storage(str(repository)), Level.SIZE, 1) as verifier:
        assert verifier.newest() == ["b"]
        assert verifier.all_names() == ["a", "b"]


def test_a_repository_without_a_backup_is_a_usage_error(tmp_path: Path) -> None:
    with (
        Verifier(parse_storage(str(tmp_path)), Level.SIZE, 1) as verifier,
        pytest.raises(UsageError, match="no complete backup"),
    ):
        verifier.newest()
    with pytest.raises(UsageError, match="does not exist"):
        verify(tmp_path, "x")


def test_a_killed_worker_is_replaced(repository: Path) -> None:
    killed: list[int] = []

    def kill_first(event: str) -> None:
        if event == "range_started" and not killed:
            killed.extend(started("bkctl-worker-"))
            os.kill(killed[0], signal.SIGSTOP)  # so that it cannot end before the kill
            os.kill(killed[0], signal.SIGKILL)

    listener = Quiet(kill_first)
    found = verify(repository, listener=listener)
    assert not found.damages
    assert killed
    assert (found.status, found.errors) == ("ok", ())


def test_a_file_that_cannot_be_read_is_an_error(repository: Path) -> None:
    path = min((repository / "b").glob("*_write.sst"))
    path.unlink()
    path.symlink_to(path.name)
    found = verify(repository, level=Level.SHA256)
    assert [error.message.split(": ")[0] for error in found.errors] == ["storage"]
    assert path.name in found.errors[0].message


def test_locks_that_the_backup_resolved_are_not_differences(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as tikv:
        for key in (b"a", b"b", b"c"):
            tikv.must_prewrite_put(key, b"long" * 100, b"a", 10)
        tikv.must_commit(b"a", 10, 20)
        tikv.must_commit(b"c", 10, 20)
    backup(tikv.path, tmp_path / "repo", end_ts=50, name="b", resolve_locks=True)
    assert verify(tmp_path / "repo", against=against(tikv.path)).status == "ok"


def test_a_store_that_has_garbage_collected_backed_up_data_differs(
    sample_store: SampleStore, repository: Path, tmp_path: Path
) -> None:
    assert verify(repository, against=against(sample_store.path)).status == "ok"
    other = TikvStore(tmp_path / "other")
    other.close()
    found = verify(repository, level=Level.SIZE, against=against(other.path))
    assert found.status == "differs"
    assert found.differences is not None
    kvs = sum(file.total_kvs for file in files_of(repository, "b"))
    assert found.differences.total == kvs
    assert len(found.differences.first) == 10
    assert sorted(d.raw_key for d in found.differences.first) == [
        d.raw_key for d in found.differences.first
    ]


def test_keys_without_a_backup_file_are_found_only_with_a_region_map(tmp_path: Path) -> None:
    store = TikvStore(tmp_path / "store")
    for raw_key in (b"a", b"b"):
        store.must_prewrite_put(raw_key, b"v", raw_key, 5)
        store.must_commit(raw_key, 5, 10)
    store.set_regions([(1, b"", b"b", 1), (2, b"b", b"", 1)])
    store.write_region_map(tmp_path / "map.json")
    store.close()
    made = MadeBackup(tmp_path)
    made.publish()

    def differing(given: Against) -> int | None:
        found = verify(made.repository, against=given)
        assert found.differences is not None
        return found.differences.total

    source = SourceOptions(tmp_path / "store")
    assert differing(Against(source)) == 0
    assert differing(Against(source, regions_from(tmp_path / "map.json"))) == 2
    assert differing(Against(source, whole)) == 2


def test_only_the_backed_up_range_is_compared(sample_store: SampleStore, tmp_path: Path) -> None:
    cut = b"t\x80\x00\x00\x00\x00\x00\x00\x65"
    backup(sample_store.path, tmp_path / "repo", end_ts=END_TS, name="b", end_key=cut)
    given = against(sample_store.path, sample_store.region_map)
    found = verify(tmp_path / "repo", against=given)
    assert found.status == "ok"


def test_raw_backups_are_compared_by_pairs(tmp_path: Path) -> None:
    store = TikvStore(tmp_path / "store")
    for i in range(2000):
        store.put_raw(b"k%04d" % i, b"v%d" % i)
    store.close()
    backup(tmp_path / "store", tmp_path / "repo", end_ts=1, is_raw=True, name="b")
    given = Against(SourceOptions(tmp_path / "store"), whole)
    found = verify(tmp_path / "repo", against=given)
    assert (found.status, found.files) == ("ok", 1)
    other = TikvStore(tmp_path / "other")
    other.put_raw(b"k0001", b"else")
    other.close()
    found = verify(tmp_path / "repo", against=Against(SourceOptions(tmp_path / "other"), whole))
    assert found.status == "differs"
    assert found.differences is not None
    assert found.differences.total == 2000


def test_damage_in_the_store_is_an_error(
    sample_store: SampleStore, repository: Path, flip_bytes: Callable[[Path, int, int], None]
) -> None:
    largest = max(sample_store.path.glob("*.sst"), key=lambda path: path.stat().st_size)
    flip_bytes(largest, largest.stat().st_size // 3, 64)
    found = verify(repository, level=Level.SIZE, against=against(sample_store.path))
    assert found.status == "failed"
    assert all(error.message.startswith("corruption: ") for error in found.errors)


def test_versioned_rawkv_data_is_checked_against_its_format(tmp_path: Path) -> None:
    made = MadeBackup(tmp_path, is_raw_kv=True, api_version=2)
    made.add("default", [(b"zk", b"v")])
    made.publish()
    found = verify(made.repository, level=Level.DEEP)
    assert [damage.what for damage in found.damages if "versioned" in damage.what]
    assert verify(made.repository, level=Level.SHA256).status == "ok"


def test_an_error_ends_the_workers(repository: Path) -> None:
    def fail(verifier: Verifier) -> None:
        with verifier:
            verifier.verify("b", Quiet())
            assert started("bkctl-worker-")
            raise StorageError("x")

    with pytest.raises(StorageError):
        fail(Verifier(parse_storage(str(repository)), Level.DEEP, 1))
    assert not started("bkctl-worker-")


@pytest.mark.thorough
def test_a_shared_base_backup_is_read_once(
    sample_store: SampleStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = [0, *(MID_TS + (END_TS - MID_TS) * number // 4 for number in range(5))]
    for number, (start_ts, end_ts) in enumerate(pairwise(steps)):
        backup(sample_store.path, tmp_path, start_ts=start_ts, end_ts=end_ts, name=f"b{number}")
    read: list[str] = []

    def load_and_record(storage: Storage, chain: list[BackupSummary]) -> LoadedChain:
        read.extend(each.name for each in chain)
        return load_chain(storage, chain)

    monkeypatch.setattr(
        "bkctl.repository.catalog.restorability.restore_checks.load_chain", load_and_record
    )
    with Verifier(parse_storage(str(tmp_path)), Level.SIZE, 1) as verifier:
        names = verifier.all_names()
        assert {verifier.verify(name, Quiet()).status for name in names} == {"ok"}
    assert read == names == [f"b{number}" for number in range(5)]


def test_a_job_that_loses_two_workers_is_an_error(repository, one_process, monkeypatch):
    monkeypatch.setattr(WorkerPool, "_dispatch", lambda pool: None)
    monkeypatch.setattr(WorkerPool, "wait", lambda pool, _: [JobLost(0, pool._queue.pop(), "gone")])
    found = verify(repository)
    assert (found.status, found.damages) == ("failed", ())
    assert "the worker process died: gone" in found.errors[0].message


def back_up_small_tables(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store, store.batched():
        tidb = MadeTidb(store, START_TS)
        for table_id in range(200, 360):
            tidb.insert(table_id, 1, b"row")
    backup(tmp_path / "store", tmp_path / "backups", name="b", end_ts=tidb.mark())


@pytest.mark.usefixtures("one_process")
def test_a_file_that_kills_its_worker_costs_no_other_file_its_check(tmp_path, monkeypatch) -> None:
    back_up_small_tables(tmp_path)
    wait = WorkerPool.wait

    def is_fatal(event) -> bool:
        return any(each.number == 77 for each in getattr(event.job, "jobs", [event.job]))

    def losing(pool, *arguments):
        events = wait(pool, *arguments)
        lost = [JobLost(0, each.job, "gone") for each in events if is_fatal(each)]
        return [each for each in events if not is_fatal(each)] + lost[-1:]

    monkeypatch.setattr(WorkerPool, "wait", losing)
    found = verify(tmp_path / "backups")
    assert (found.status, len(found.errors)) == ("failed", 1)


@pytest.mark.usefixtures("one_process")
def test_small_files_share_jobs_and_messages_but_not_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up_small_tables(tmp_path)
    files = files_of(tmp_path / "backups", "b")
    damaged = tmp_path / "backups" / "b" / files[77].name
    damaged.write_bytes(bytes(files[77].size))
    events, wait, seen = list[object](), WorkerPool.wait, list[str]()
    monkeypatch.setattr("bkctl.verify.jobs.worker._REPORT_SECONDS", 1e6)
    monkeypatch.setattr(WorkerPool, "wait", lambda *a: events.extend(new := wait(*a)) or new)
    found = verify(tmp_path / "backups", listener=Quiet(seen.append))
    assert {each.file for each in found.damages} == {damaged.name}
    ranges = len({each.keys for each in files})
    assert (seen.count("range_done"), seen.count("range_failed")) == (ranges - 1, 1)
    assert 0 < sum(isinstance(each, Emitted) for each in events) <= ranges // 8
