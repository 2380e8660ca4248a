"""Runs jobs in a pool of worker processes that can be resized and closes when idle.

This is TiKV's ControlThreadPool with processes: `adjust_with` grows the pool at once, and shrinks
it only if more than ten workers would be idle; running jobs always finish; `check_active` stops
the workers of a pool that has been idle for some time, and later jobs start new ones. If a worker
dies, its job is lost and the worker is replaced. The same happens to a worker that is killed
because its heartbeats stopped (`heartbeat`), for example in a library that ran out of memory.

Jobs wait in one queue, and are opaque to the pool: `target(job, emit, cancelled)` runs a job in the
worker, and `emit` sends any picklable value to the parent. The target may return background work (a
`Rest`, such as uploads in flight). The worker can then start its next job, and the first job is
done when its background work is.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from ctypes import c_bool
from enum import Enum
from multiprocessing.connection import Connection, wait
from typing import Any

from msgspec import Struct

from bkctl.errors import WorkerDiedError
from bkctl.process import phases, processes, progress
from bkctl.process.bugs import WorkerBugError
from bkctl.process.heartbeat import SILENT_SECONDS
from bkctl.process.host.capacity import cores
from bkctl.process.idle import checked_in_pauses
from bkctl.process.processes import describe_exit
from bkctl.process.shared import shared
from bkctl.process.workers.worker import BUG, EVENT, FREE, READY, Worker, WorkerTarget

MAX_IDLE_WORKERS = 10
IDLE_SECONDS = 30.0
"""How long a pool keeps its workers without a job. Starting one again takes about a second."""
_STARTS_BEFORE_GIVING_UP = 3
# How often the pool checks its workers while it waits for them.
_POLL_SECONDS = 1.0
_MAX_MESSAGES_PER_READ = 64


class Emitted(Struct, frozen=True):
    """A message that a worker process sent to the parent process.

    - `worker`: the worker's number.
    - `job`: the task that the worker is running, or None if it is only finishing earlier tasks in
      the background.
    - `event`: the message.
    """

    worker: int
    job: Any
    event: Any


class JobDone(Struct, frozen=True):
    """The event that worker process number `worker` has finished the submitted task `job`."""

    worker: int
    job: Any


class Again(Enum):
    """Which part of a job may be retried after the worker process that ran it has died.

    - UNBEGUN: the part that the worker had not started. The rest may end the next worker too, so it
      gets only one more attempt.
    - ALL: the entire job. The worker's machine was lost, so the job was not at fault.
    - NOTHING: no part, because no worker is left to run it.
    """

    UNBEGUN = "unbegun"
    ALL = "all"
    NOTHING = "nothing"


class JobLost(Struct, frozen=True):
    """The event that a worker process died before it finished a task.

    - `worker`: the worker's number.
    - `job`: the task, as it was submitted to the pool.
    - `reason`: a message that says how the worker died.
    - `again`: how much of the task may be retried.
    - `is_crash`: whether native code crashed, which suggests that it read a corrupt file.
    - `is_host_lost`: whether the worker's machine is gone, and the run can go on without it.
    - `bug`: the unexpected exception that ended the worker, which the receiver must raise.
    """

    worker: int
    job: Any
    reason: str
    again: Again = Again.UNBEGUN
    is_crash: bool = False
    is_host_lost: bool = False
    bug: WorkerBugError | None = None


PoolEvent = Emitted | JobDone | JobLost


class WorkerPool:
    """A resizable pool of worker processes that runs queued jobs and replaces workers that die.

    All methods must be called from the same thread.
    """

    def __init__(
        self,
        target: WorkerTarget,
        clock: Callable[[], float] = time.monotonic,
        *,
        preload: str = "",
        may_fork: bool = True,
    ) -> None:
        """Create an empty pool. `adjust_with` sets its size, and workers start as jobs need them.

        `target` is the function that runs a job. `preload` is the name of a module to import ahead
        of time, so that the first job does not have to wait for it.
        """
        self._cancel_flag: Any = shared(c_bool)
        self._target = target
        self._preload = preload
        self._clock = clock
        self._workers: list[Worker] = []
        self._queue: deque[Any] = deque()
        self._failed_starts = 0
        self._may_fork, self._is_hanging = may_fork, False
        self.size = 0
        self._last_active = clock()

    @property
    def busy(self) -> bool:
        """Whether any job is queued or running."""
        return bool(self._queue) or not all(worker.is_idle for worker in self._workers)

    @property
    def free(self) -> int:
        """How many more jobs could be submitted now without having to wait for a worker."""
        working = sum(worker.job is not None for worker in self._workers if not worker.retiring)
        return max(0, self.size - working - len(self._queue))

    def adjust_with(self, new_size: int) -> None:
        """Set the maximum number of worker processes to `new_size`.

        The pool grows by any amount, but shrinks only if `new_size` is more than ten below its
        current size. TiKV's backup thread pool behaves the same way.
        """
        if self.size >= new_size and self.size - new_size <= MAX_IDLE_WORKERS:
            return
        self.size = new_size
        self._resize_workers()
        self.heartbeat()

    def warm_up(self, count: int) -> None:
        """Start worker processes in advance until the pool has at least `count` of them."""
        self.size = max(self.size, count)
        for _ in range(count - len(self._workers)):
            self._start()

    def start_ahead(self, jobs: int) -> None:
        """Size the pool for `jobs` workers, at most one per CPU core, and start them early.

        Call this before starting any thread. Only a single-threaded process can fork the workers
        now; otherwise they start when jobs are submitted.
        """
        count = min(jobs, cores())
        if processes.can_fork():
            self.warm_up(count)
        else:
            self.adjust_with(count)

    def submit(self, job: Any) -> None:
        """Queue a job; it starts when a worker is free."""
        if not self.busy:
            self._cancel_flag.value = False
        self._queue.append(job)
        self.heartbeat()
        self._resize_workers()
        self._dispatch()

    def heartbeat(self) -> None:
        """Restart the pool's idle timer, after which `check_active` stops all workers."""
        self._last_active = self._clock()

    def check_active(self, idle_threshold: float = IDLE_SECONDS) -> None:
        """Stop all workers if the pool has been idle for `idle_threshold` seconds.

        The pool keeps its size, so the next jobs start workers again.
        """
        if self.busy:
            self.heartbeat()
        elif self._workers and self._clock() - self._last_active >= idle_threshold:
            self._stop_idle_workers()
            # A fork would now inherit open store files, and keep TiKV's deleted ones on the disk.
            self._may_fork = False

    @property
    def queued(self) -> tuple[Any, ...]:
        """The jobs that have not started."""
        return tuple(self._queue)

    def cancel(self) -> None:
        """Ask running jobs to stop soon, and discard the queued jobs."""
        self._queue.clear()
        self._cancel_flag.value = True

    def wait(
        self, timeout: float | None = None, also: Sequence[Connection] = ()
    ) -> list[PoolEvent]:
        """Wait up to `timeout` seconds for messages from the workers, and return them as events.

        Also return when a connection in `also` becomes readable. Raise WorkerDiedError if workers
        repeatedly exit before they are ready.
        """
        events: list[PoolEvent] = []
        left = math.inf if timeout is None else timeout
        while True:
            step = min(left, _POLL_SECONDS)
            left -= step
            phases.waiting()
            if self._wait(step, events, also) or left <= 0:
                return events

    def _wait(
        self, timeout: float, events: list[PoolEvent], also: Sequence[Connection] = ()
    ) -> bool:
        """Run one round of the pool's event loop, waiting up to `timeout` seconds for messages.

        Append the workers' messages to `events`, kill stuck workers, and hand out queued jobs.
        Return whether data arrived from a worker or on one of the extra connections in `also`.
        """
        sources = {worker.connection: worker for worker in self._workers}
        readable = wait([*sources, *also], timeout)
        for connection in readable:
            if isinstance(connection, Connection) and connection in sources:
                self._read_all(sources[connection], events)
        for worker in self._workers:
            worker.kill_if_stuck(is_stopping=bool(self._cancel_flag.value))
            self._count_progress(worker)
        self._resize_workers()
        self._dispatch()
        return bool(readable)

    def _count_progress(self, worker: Worker) -> None:
        """Pass a worker's progress on, unless it only repeats the first steps of one that hung."""
        self._is_hanging |= bool(worker.killed_for)
        is_new = self._clock() - worker.started_at < 2 * SILENT_SECONDS
        if worker.heartbeat.has_progressed() and not (self._is_hanging and is_new):
            progress.made()

    def dismiss(self) -> None:
        """Ask the idle workers to exit, and return without waiting for them.

        The pool cannot be used after this, except to call `close`.
        """
        for worker in self._workers:
            if worker.is_idle:
                worker.stop()

    def close(self) -> None:
        """Stop all workers: idle ones immediately, the others after their running jobs finish."""
        self.dismiss()
        # Keep workers that exit from being replaced.
        self.size = 0
        while any(not worker.is_idle for worker in self._workers):
            self._queue.clear()
            with contextlib.suppress(WorkerDiedError):
                self._wait(_POLL_SECONDS, [])
        self._stop_idle_workers()

    def _stop_idle_workers(self) -> None:
        self.dismiss()
        for worker in self._workers:
            worker.reap()
        self._workers.clear()

    def terminate(self) -> None:
        """Kill all workers now."""
        self._queue.clear()
        for worker in self._workers:
            worker.process.kill()
            worker.reap()
        self._workers.clear()

    def _resize_workers(self) -> None:
        """Start workers for queued jobs, up to the pool's `size`; stop idle surplus workers."""
        active = [worker for worker in self._workers if not worker.retiring]
        idle_first = sorted(active, key=lambda worker: worker.job is not None)
        for worker in idle_first[: max(0, len(active) - self.size)]:
            worker.retiring = True
        working = sum(worker.job is not None for worker in active)
        wanted = min(self.size, working + len(self._queue))
        for _ in range(wanted - len(active)):
            self._start()
        for worker in [w for w in self._workers if w.retiring and w.is_idle]:
            worker.stop()
            worker.reap()
            self._workers.remove(worker)

    def _start(self) -> None:
        taken = {worker.number for worker in self._workers}
        number = next(n for n in range(len(taken) + 1) if n not in taken)
        if self._preload and self._may_fork and processes.can_fork():
            importlib.import_module(self._preload)
        self._workers.append(
            Worker(
                number,
                self._target,
                self._cancel_flag,
                self._preload,
                self._clock,
                may_fork=self._may_fork,
            )
        )

    def _dispatch(self) -> None:
        for worker in self._workers:
            if not self._queue:
                return
            if worker.job is None and not worker.retiring:
                worker.give(self._queue.popleft())

    def _read_all(self, worker: Worker, events: list[PoolEvent]) -> None:
        """Read a limited number of pending messages from a worker process into `events`."""
        for _ in range(_MAX_MESSAGES_PER_READ):
            self._read(worker, events)
            if worker not in self._workers or not worker.connection.poll():
                return

    def _read(self, worker: Worker, events: list[PoolEvent]) -> None:
        """Read one message from a worker, or handle its exit."""
        try:
            kind, payload = worker.connection.recv()
        except (EOFError, OSError):
            self._handle_worker_exit(worker, events)
            return
        if kind == READY:
            worker.ready = True
            self._failed_starts = 0
        elif kind == EVENT:
            events.append(Emitted(worker.number, worker.job, payload))
        elif kind == BUG:
            worker.process.kill()  # It would wait for its background threads.
            self._handle_worker_exit(worker, events, payload)
        elif kind == FREE:
            worker.ending.append(worker.job)
            worker.job = None
        else:
            self.heartbeat()
            self._is_hanging = False
            progress.made()
            events.append(JobDone(worker.number, worker.ending.popleft()))

    def _handle_worker_exit(
        self, worker: Worker, events: list[PoolEvent], bug: WorkerBugError | None = None
    ) -> None:
        worker.reap()
        self._workers.remove(worker)
        if not worker.ready:
            self._failed_starts += 1
            if self._failed_starts >= _STARTS_BEFORE_GIVING_UP:
                raise WorkerDiedError(
                    f"cannot start worker processes: they repeatedly exit during startup "
                    f"({worker.death})",
                    remedy="check that the machine has free memory",
                )
            if worker.job is not None:
                self._queue.appendleft(worker.job)
        elif bug is not None:
            events += [JobLost(worker.number, job, str(bug), bug=bug) for job in worker.jobs]
        else:
            is_crash = describe_exit(worker.process.exitcode).is_crash
            events += [
                JobLost(worker.number, job, worker.death, is_crash=is_crash) for job in worker.jobs
            ]


@contextlib.contextmanager
def started_pool(
    count: int, target: WorkerTarget, preload: str, clock: Callable[[], float] = time.monotonic
) -> Iterator[WorkerPool]:
    """Yield a new pool of `count` worker processes, and stop them when the `with` block ends.

    `target` is the function that runs a task in a worker, and `preload` is the name of a module to
    import ahead of time. Idle workers exit during a long wait (`bkctl.process.idle`).
    """
    pool = WorkerPool(target, clock, preload=preload)
    try:
        pool.warm_up(count)
        with checked_in_pauses(pool.check_active):
            yield pool
    except BaseException:
        pool.terminate()
        raise
    finally:
        pool.close()
