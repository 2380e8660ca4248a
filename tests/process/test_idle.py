"""Test that idle workers exit during long waits, and start again when they are needed."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.backup.parts.replica_selection import Waiting
from bkctl.backup.pipeline import take_backup
from bkctl.errors import RepositoryLockedError
from bkctl.process import idle, processes
from bkctl.process.workers.pool import IDLE_SECONDS, WorkerPool, started_pool
from bkctl.repository.locking.lock import Timing, repository_lock
from bkctl.source.dispatch.local_executor import LocalExecutor, run_range_job
from bkctl.source.locks import Timeout
from bkctl.storage.local import LocalStorage
from examples.tikv_store import TikvStore
from tests.process import jobs
from tests.support.forked import worker_ids
from tests.support.take_backup import Quiet, request


class Clock:
    """A clock that only `idle.pause` advances, and that then calls `after_pause`."""

    def __init__(self) -> None:
        self.now = 0.0
        self.after_pause: Callable[[], None] = lambda: None

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.after_pause()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(idle, "time", SimpleNamespace(sleep=clock.sleep))
    return clock


@pytest.fixture
def pool(clock: Clock) -> Iterator[WorkerPool]:
    with started_pool(1, jobs.touch, "", clock) as pool:
        yield pool


@pytest.mark.thorough
def test_workers_exit_while_a_backup_waits_for_a_lock_and_then_finish_it(
    clock: Clock, tmp_path: Path
) -> None:
    counts: list[int] = []
    with TikvStore(tmp_path / "store") as tikv, started_pool(1, run_range_job, "", clock) as pool:
        tikv.must_prewrite_put(b"a", b"v", b"a", 10)

        def commit_when_no_worker_is_left() -> None:
            counts.append(len(worker_ids(pool)))
            if counts[-2:] == [1, 0]:
                tikv.must_commit(b"a", 10, 20)

        clock.after_pause = commit_when_no_worker_is_left
        waiting = request(tikv.path, tmp_path / "r", end_ts=100, wait_locks=Timeout(600, clock))
        report = take_backup(waiting, Quiet(), lambda: False, LocalExecutor(pool, 1))
    assert (report.status, report.total_kvs) == ("ok", 1)
    assert (counts[0], counts[-1]) == (1, 0)


@pytest.mark.parametrize(("seconds", "workers"), [(IDLE_SECONDS / 2, 1), (IDLE_SECONDS * 2, 0)])
def test_workers_exit_during_a_long_wait_for_the_repository_lock(
    clock: Clock, pool: WorkerPool, tmp_path: Path, seconds: float, workers: int
) -> None:
    storage, timing = LocalStorage(tmp_path), Timing(monotonic=clock)
    with (
        repository_lock(storage, "prune"),
        pytest.raises(RepositoryLockedError),
        repository_lock(storage, "backup", timing=timing, wait=seconds),
    ):
        pass
    assert len(worker_ids(pool)) == workers


def test_workers_exit_during_a_long_wait_for_other_parts(clock: Clock, pool: WorkerPool) -> None:
    waiting = Waiting(Timeout(IDLE_SECONDS * 2, clock), lambda: False)
    while waiting.pause():
        pass
    assert not worker_ids(pool)


def test_a_pause_leaves_the_pools_of_other_threads_alone(clock: Clock, pool: WorkerPool) -> None:
    clock.now += IDLE_SECONDS
    thread = threading.Thread(target=idle.pause, args=(1,))
    thread.start()
    thread.join()
    assert len(worker_ids(pool)) == 1


def test_a_restarted_worker_does_not_inherit_open_files(
    clock: Clock, pool: WorkerPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock.now += IDLE_SECONDS
    idle.pause(1)
    monkeypatch.setattr(processes, "can_fork", lambda: True)
    with (tmp_path / "held.sst").open("wb") as held:
        pool.submit(str(tmp_path / "done"))
        while pool.busy:
            pool.wait(10)
        [pid] = worker_ids(pool)
        assert held.name not in map(os.path.realpath, Path(f"/proc/{pid}/fd").iterdir())
    assert (tmp_path / "done").exists()
