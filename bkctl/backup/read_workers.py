"""Run the reads of a confirmation on the workers of the scan, or else on new ones of this machine.

A host takes part only if it opens the storage itself. Relaying a directory would cost this machine
more than reading it. A host that fails is left out, and its reads go to the others.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.backup.request import BackupRequest
from bkctl.confirm.reads import Read, ReadJob, ReadResults, Totals, run_read_job
from bkctl.errors import WorkerDiedError
from bkctl.process.events import Listener
from bkctl.process.workers.pool import Emitted, JobLost, PoolEvent
from bkctl.source.workers import Executor, StoreJob, backup_workers
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.clients.checksum import Sums

# Reads share a job until it has this many bytes, because each job has a fixed cost.
_JOB_BYTES = 16 << 20
# A job may take this many seconds, and the time for its bytes at this rate.
_LEAST_SECONDS, _SLOWEST_RATE = 120.0, 1 << 20
_ALL_WORKERS = 1 << 20


class _Wanted(Struct, frozen=True):
    token: Future[Sums]
    read: Read
    weight: int


class _Running(Struct):
    job: StoreJob
    reads: Sequence[_Wanted]
    overdue_at: float
    results: ReadResults | None = None


class WorkerReads:
    """The `ReadWorkers` of a backup. The caller must call `close`.

    `executor` has run the scan, or is None if other commands have. `listener` gets the counts of
    the workers' requests to the storage.
    """

    def __init__(
        self,
        request: BackupRequest,
        executor: Executor | None,
        listener: Listener,
        notify: Notify,
    ) -> None:
        self._request, self._executor = request, executor
        self._listener, self._notify = listener, notify
        self._own: ExitStack | None = None
        self._left_out: set[int] = set()
        self._waiting: deque[_Wanted] = deque()
        self._running: dict[int, _Running] = {}
        self._is_staffed = False
        self.bytes_read = 0

    @property
    def has_room(self) -> bool:
        return sum(each.weight for each in self._waiting) < _JOB_BYTES

    def add(self, token: Future[Sums], read: Read, weight: int) -> None:
        self._waiting.append(_Wanted(token, read, weight))

    def poll(self, seconds: float) -> list[tuple[Future[Sums], Totals | None]]:
        ended: list[tuple[Future[Sums], Totals | None]] = []
        executor, stores = self._usable()
        if executor is None:
            ended += ((each.token, None) for each in self._waiting)
            self._waiting.clear()
            return ended
        try:
            self._dispatch(executor, stores)
            for event in executor.wait(seconds):
                ended += self._handle(event)
        except WorkerDiedError as e:
            self._start_over(stores, str(e))
        now = time.monotonic()
        if late := [e.job.store_index for e in self._running.values() if now > e.overdue_at]:
            self._start_over(late, "a worker does not answer")
        return ended

    def abandon(self) -> None:
        if self._executor is not None and self._running:
            self._executor.abandon()
        self._running.clear()
        self._waiting.clear()

    def close(self) -> None:
        """Leave the scan's workers without a job, and stop the others."""
        self.abandon()
        if self._own is not None:
            self._own.close()

    def _usable(self) -> tuple[Executor | None, list[int]]:
        """Return the executor and its stores that get jobs, or None if no worker is left."""
        if self._executor is not None:
            readers = self._executor.readers_of(self._request.storage)
            stores = [each for each in readers if each not in self._left_out]
            if stores or self._running:
                return self._executor, stores
        if self._own is not None:
            return None, []
        self._own, self._left_out, self._is_staffed = ExitStack(), set(), False
        workers = backup_workers(self._request.jobs, starts_now=False)
        self._executor = self._own.enter_context(workers)
        return self._usable()

    def _dispatch(self, executor: Executor, stores: Sequence[int]) -> None:
        if not self._is_staffed:
            self._is_staffed = bool(executor.staff(_ALL_WORKERS))
        is_low = self._request.source.priority.is_low(is_live=True)
        while self._waiting and stores:
            if not executor.room_in(store := max(stores, key=executor.room_in)):
                return
            reads, weight = [], 0
            while self._waiting and weight < _JOB_BYTES:
                reads.append(self._waiting.popleft())
                weight += reads[-1].weight
            own = ReadJob(self._request.storage, tuple(each.read for each in reads), is_low)
            job = StoreJob(store, "", run_read_job, own)
            overdue_at = time.monotonic() + _LEAST_SECONDS + weight / _SLOWEST_RATE
            self._running[id(job)] = _Running(job, reads, overdue_at)
            executor.submit(job)

    def _handle(self, event: PoolEvent) -> list[tuple[Future[Sums], Totals | None]]:
        if isinstance(event, Emitted):
            self._running[id(event.job)].results = event.event
            return []
        running = self._running.pop(id(event.job))
        reason = event.reason if isinstance(event, JobLost) else "a worker returned no result"
        results = running.results or ReadResults([], reason, ())
        self._listener.storage_used(results.counts)
        self.bytes_read += sum(each.bytes_received for each in results.counts)
        if results.problem:
            self._leave_out([running.job.store_index], results.problem)
        self._waiting.extendleft(running.reads[len(results.totals) :])
        return list(zip((each.token for each in running.reads), results.totals, strict=False))

    def _start_over(self, failed: Sequence[int], problem: str) -> None:
        """Leave out the workers of some stores, and queue all unfinished reads again."""
        unfinished = [read for each in self._running.values() for read in each.reads]
        unfinished += self._waiting
        self.abandon()
        self._waiting += unfinished
        self._leave_out(failed, problem)

    def _leave_out(self, stores: Sequence[int], problem: str) -> None:
        if not self._left_out.issuperset(stores):
            self._notify(routine(f"other processes take over reads of the confirmation: {problem}"))
        self._left_out.update(stores)
