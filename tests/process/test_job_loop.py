"""Test that the job loop ends every job, takes jobs only as there is room, and can be cancelled."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.errors import WorkerDiedError
from bkctl.process.workers.job_loop import JobLoop
from bkctl.process.workers.pool import Emitted, JobDone, JobLost, PoolEvent, started_pool
from tests.process import jobs


class ScriptedPool:
    """A fake pool in which each `wait` takes the oldest job's outcome from `fates`.

    Once those are used up, jobs succeed.
    """

    def __init__(self, size: int, *fates: str) -> None:
        self._size, self._fates = size, iter(fates)
        self.jobs: list[Any] = []
        self.peak = self.cancels = 0

    @property
    def busy(self) -> bool:
        return bool(self.jobs)

    @property
    def free(self) -> int:
        return max(0, self._size - len(self.jobs))

    def submit(self, job: Any) -> None:
        self.jobs.append(job)
        self.peak = max(self.peak, len(self.jobs))

    def cancel(self) -> None:
        self.cancels += 1
        del self.jobs[self._size :]

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        fate = next(self._fates, "done")
        if fate == "silent":
            return []
        job = self.jobs.pop(0)
        if fate == "dropped":
            return [Emitted(0, job, "started")]
        return [JobLost(0, job, "killed") if fate == "lost" else JobDone(0, job)]


@given(st.integers(1, 4), st.integers(0, 12), st.lists(st.sampled_from(["done", "lost", "silent"])))
def test_each_job_is_done_once_and_waits_for_room(size: int, total: int, fates: list[str]) -> None:
    pool = ScriptedPool(size, *fates)
    loop, done = JobLoop(pool), []

    def made_on_demand() -> Iterator[int]:
        for job in range(total):
            assert pool.free
            yield job

    for event in loop.run(made_on_demand()):
        if isinstance(event, JobLost):
            loop.submit(event.job)
        else:
            done.append(event.job)
    assert sorted(done) == [*range(total)]
    assert pool.peak == min(size, total)


@pytest.mark.parametrize(
    ("size", "fates", "wanted"),
    [(2, ["done", "dropped"], [1, 2, 3]), (0, [], [1]), (1, [], [None, 1])],
    ids=["the pool drops a job", "the pool has no worker", "a job waits for an idle pool"],
)
def test_job_that_does_not_end_is_an_error(size: int, fates: list[str], wanted: list[Any]) -> None:
    with pytest.raises(WorkerDiedError, match="before all jobs had run"):
        list(JobLoop(ScriptedPool(size, *fates)).run(wanted))


def test_job_can_wait_for_a_running_one() -> None:
    pool = ScriptedPool(2)
    assert [event.job for event in JobLoop(pool).run([1, None, 2])] == [1, 2]
    assert pool.peak == 1


def test_caller_can_queue_more_jobs_than_there_are_workers() -> None:
    pool = ScriptedPool(1)
    loop = JobLoop(pool, has_room=lambda: len(pool.jobs) < 3, submit=lambda job: pool.submit(-job))
    assert [event.job for event in loop.run(range(5))] == [0, -1, -2, -3, -4]
    assert pool.peak == 3


def test_polled_job_counts_as_ended() -> None:
    loop = JobLoop(ScriptedPool(1))
    loop.submit(1)
    loop.submit(2)
    assert loop.poll() == [JobDone(0, 1)]
    assert list(loop.run()) == [JobDone(0, 2)]


def test_rounds_continue_while_the_workers_are_silent() -> None:
    pool, seen = ScriptedPool(1, "silent", "silent"), []
    list(JobLoop(pool, each_round=lambda: seen.append(pool.busy)).run([1]))
    assert seen == [False, True, True, False]


def test_cancellation_waits_only_for_the_running_jobs() -> None:
    pool, wanted = ScriptedPool(2, "silent"), count()
    loop = JobLoop(pool, is_cancelled=lambda: pool.busy, has_room=lambda: len(pool.jobs) < 4)
    assert [event.job for event in loop.run(wanted)] == [0, 1]
    assert (loop.cancelled, pool.cancels, next(wanted)) == (True, 1, 4)


def test_killed_worker_processes_lose_only_their_own_jobs() -> None:
    with started_pool(2, jobs.die, "") as pool:
        events = list(JobLoop(pool).run(["die", "live", "live", "die", "live"]))
    ends = Counter((type(each), each.job) for each in events if not isinstance(each, Emitted))
    assert ends == {(JobLost, "die"): 2, (JobDone, "live"): 3}


def test_a_job_is_repeated_once_after_its_worker_has_died():
    assert list(JobLoop(ScriptedPool(1, "lost")).run(["a"])) == [JobDone(0, "a")]
    with pytest.raises(WorkerDiedError, match="killed"):
        list(JobLoop(ScriptedPool(1, "lost", "lost")).results(["a"]))


def test_a_result_counts_once_if_its_worker_dies_afterwards():
    class Answering(ScriptedPool):
        def wait(self, timeout=None):
            return [Emitted(0, self.jobs[0], "result"), *super().wait(timeout)]

    assert [each.job for each in JobLoop(Answering(1, "lost")).results("ab")] == ["a", "b"]
