"""Feed jobs to a pool of workers, and yield the pool's events until every job has ended.

Backups, verifications and restores all use this loop, with local or remote workers. The loop
handles back-pressure and cancellation, repeats the jobs of lost workers, and ensures that no job
disappears. The caller interprets the events.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from bkctl.errors import WorkerDiedError
from bkctl.process.workers.pool import Again, Emitted, JobLost, PoolEvent

_POLL_SECONDS = 0.2
_MOST_ATTEMPTS = 3


def may_repeat(lost: JobLost, attempts: int, *, has_begun: bool = True) -> bool:
    """Return whether lost work gets another attempt; it gets only one if it may be the cause."""
    is_suspect = has_begun and lost.again is Again.UNBEGUN
    return lost.again is not Again.NOTHING and attempts < (2 if is_suspect else _MOST_ATTEMPTS)


class Runner(Protocol):
    """An interface for queuing jobs on worker processes and receiving their progress events.

    `bkctl.process.workers.pool.WorkerPool` implements it.
    """

    @property
    def busy(self) -> bool:
        """Whether any job is queued or running."""

    @property
    def free(self) -> int:
        """The number of further jobs that could start immediately."""

    def submit(self, job: Any) -> None:
        """Queue a job to start when a worker is free.

        `wait` later returns a JobDone event for the job, or a JobLost event if its worker died.
        """

    def cancel(self) -> None:
        """Ask running jobs to stop, and discard the queued ones."""

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        """Wait up to `timeout` seconds for events, and return those that occurred."""


class JobLoop:
    """One run of jobs on `pool`. Unless it is `cancelled`, each job ends in JobDone or JobLost.

    - `is_cancelled`: once it returns true, no job is taken, and running jobs are asked to stop.
    - `each_round`: called before jobs are taken, also while the workers are silent. It can block
      to hold further jobs back.
    - `has_room`: whether to take another job. By default, a job is taken when a worker is free.
    - `submit`: queues one job in the pool, in place of `pool.submit`.
    - `repeats`: whether lost jobs run again. Otherwise, the caller applies `may_repeat` to their
      unfinished parts. A repeated job emits its messages again.
    """

    def __init__(
        self,
        pool: Runner,
        *,
        is_cancelled: Callable[[], bool] = lambda: False,
        each_round: Callable[[], None] | None = None,
        has_room: Callable[[], bool] | None = None,
        submit: Callable[[Any], None] | None = None,
        repeats: bool = True,
    ) -> None:
        self._pool, self._is_cancelled, self._each_round = pool, is_cancelled, each_round
        self._has_room = has_room or (lambda: pool.free > 0)
        self._submit = submit or pool.submit
        self._unfinished = 0
        self._repeats, self._losses = repeats, dict[int, int]()
        self.cancelled = False

    def run(self, jobs: Iterable[Any] = ()) -> Iterator[PoolEvent]:
        """Take `jobs` as the pool has room, and yield its events until all jobs have ended.

        `jobs` yields None if its next job must wait for a running one. Raise WorkerDiedError if the
        pool becomes idle although jobs have not ended.
        """
        left = iter(jobs)
        while True:
            if self._is_cancelled() and not self.cancelled:
                self.cancelled = True
                self._pool.cancel()
            if self._each_round is not None:
                self._each_round()
            while not self.cancelled and self._has_room() and (job := next(left, None)) is not None:
                self.submit(job)
            if not self._pool.busy:
                break
            yield from self.poll(_POLL_SECONDS)
        if not self.cancelled and (self._unfinished > 0 or any(True for _ in left)):
            raise WorkerDiedError(
                "the worker processes stopped before all jobs had run",
                remedy="run the command again",
            )

    def results(
        self, jobs: Iterable[Any], place: Callable[[int], str] = lambda worker: ""
    ) -> Iterator[Emitted]:
        """Run jobs that each emit one result, and yield it once the job has ended.

        Raise WorkerDiedError if a job stays lost. `place` starts that message, for a worker.
        """
        emitted: dict[int, Emitted] = {}
        for event in self.run(jobs):
            if isinstance(event, Emitted):
                emitted[id(event.job)] = event
            elif isinstance(event, JobLost) or id(event.job) not in emitted:
                reason = event.reason if isinstance(event, JobLost) else "it returned no result"
                raise WorkerDiedError(f"{place(event.worker)}a worker died: {reason}")
            else:
                yield emitted.pop(id(event.job))

    def submit(self, job: Any) -> None:
        """Queue a job, such as a retry, whether or not the pool has room. `run` waits for it."""
        self._unfinished += 1
        self._submit(job)

    def poll(self, timeout: float = 0.0) -> list[PoolEvent]:
        """Return the events that arrive within `timeout` seconds, which `run` will not repeat.

        Raise WorkerBugError if a job has met a bug.
        """
        arrived = self._pool.wait(timeout)
        for event in arrived:
            if isinstance(event, JobLost) and event.bug is not None:
                raise event.bug
        events = [each for each in arrived if not self._repeat(each)]
        self._unfinished -= sum(not isinstance(event, Emitted) for event in events)
        return events

    def _repeat(self, event: PoolEvent) -> bool:
        """Queue the job again if it is lost and has an attempt left, and return whether it was."""
        if isinstance(event, Emitted):
            return False
        attempts = self._losses.pop(id(event.job), 0) + 1
        is_wanted = self._repeats and not self.cancelled
        if is_wanted and isinstance(event, JobLost) and may_repeat(event, attempts):
            self._losses[id(event.job)] = attempts
            self._pool.submit(event.job)
            return True
        return False
