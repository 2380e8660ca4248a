"""Implements one worker process of a pool: the parent's handle and the worker's main loop.

The parent sends jobs, each wrapped in a tuple, and None to stop the worker. The worker sends:

    ready, None     the worker has started and can accept a job
    event, value    a value that the job's target emitted
    free, None      the target has returned; background work of the job may remain
    done, None      the oldest job has finished, including its background work
    bug, error      an unexpected exception has ended the worker
"""

from __future__ import annotations

import contextlib
import importlib
import multiprocessing
from collections import deque
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection, wait
from typing import Any, Protocol

from bkctl.process import heartbeat, processes
from bkctl.process.bugs import WorkerBugError
from bkctl.process.heartbeat import Watchdog
from bkctl.process.host.heap import keep_memory
from bkctl.process.shared import Heartbeats

READY, EVENT, FREE, DONE, BUG = "ready", "event", "free", "done", "bug"

# How long to wait for a worker to exit.
_ENDING_SECONDS = 10.0
_DISCONNECTED = (EOFError, BrokenPipeError, ConnectionResetError)


class Rest(Protocol):
    """The remainder of a job, such as its uploads, which a worker completes in the background.

    Meanwhile, the worker can start its next job.
    """

    def fileno(self) -> int:
        """Return a file descriptor to wait on. When it becomes readable, call `tell`."""

    def tell(self) -> bool:
        """Send new results of the job's background work, such as uploads, to the parent process.

        Return True once all of that work is finished.
        """


class WorkerTarget(Protocol):
    """The function that runs a job in a worker process.

    It must be defined at module level, because it is pickled by name.
    """

    def __call__(
        self, job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]
    ) -> Rest | None:
        """Run `job` in the worker process.

        Call `emit` to send an event or error to the parent process, and `cancelled` to check
        whether to stop early. Return None if the job is complete, or a `Rest` if part of it, such
        as an upload, continues in the background. An uncaught exception is reported as a bug.
        """


class Worker:
    """The parent process's handle for one worker process of a pool.

    `job` is the task that the worker is running, or None if it can accept a new one.
    """

    def __init__(
        self,
        number: int,
        target: WorkerTarget,
        cancel_flag: Any,
        preload: str,
        clock: Callable[[], float],
        *,
        may_fork: bool,
    ) -> None:
        self.number, self.started_at = number, clock()
        self.connection, child_end = multiprocessing.Pipe()
        self.heartbeat = Heartbeats()
        self.process = processes.start_shielded(
            _worker_main,
            (child_end, target, cancel_flag, preload, self.heartbeat),
            f"bkctl-worker-{number}",
            may_fork=may_fork,
        )
        self.watchdog = Watchdog(self.heartbeat, clock)
        # The reason, if the parent killed the worker.
        self.killed_for = ""
        child_end.close()
        self.ready = False
        self.retiring = False
        self.used = False
        self.job: Any = None
        # Jobs that have only background work left, oldest first.
        self.ending: deque[Any] = deque()

    @property
    def is_idle(self) -> bool:
        """Whether the worker has neither a current job nor background work."""
        return self.job is None and not self.ending

    @property
    def jobs(self) -> list[Any]:
        """The worker's unfinished jobs, oldest first: background jobs, then the current job."""
        return [*self.ending, *([] if self.job is None else [self.job])]

    def stop(self) -> None:
        """Stop an idle worker process.

        The worker is asked to exit. If it never ran a job, it needs no cleanup and is killed
        instead.
        """
        if not self.used:
            self.process.kill()
            return
        with contextlib.suppress(OSError):
            self.connection.send(None)

    def give(self, job: Any) -> None:
        """Send a job to the worker process.

        If the worker has died, no error is raised here. The pool reports the job as lost when it
        next reads from the worker.
        """
        self.job, self.used = job, True
        self.watchdog.begin()
        with contextlib.suppress(OSError):
            self.connection.send((job,))

    def kill_if_stuck(self, *, is_stopping: bool) -> None:
        """Kill the worker process if it is busy or starting and its heartbeats have stopped.

        `is_stopping` says that the work was cancelled, which shortens the time limit.
        """
        if self.is_idle and self.ready:
            self.watchdog.begin()
        elif not self.killed_for and self.watchdog.is_stuck(is_stopping=is_stopping):
            self.killed_for = (
                f"the worker sent no heartbeat for {self.watchdog.silence:.0f} s and was killed; "
                "it hung in a library or on a disk, so check free memory and the disks"
            )
            self.process.kill()

    @property
    def death(self) -> str:
        """A message that says how the worker exited and which store or file it was reading."""
        how = self.killed_for or processes.describe_exit(self.process.exitcode).how
        current_item = self.heartbeat.current_item
        return f"{how} (while reading {current_item})" if current_item else how

    def reap(self) -> None:
        """Wait a limited time for the process to exit, kill it if necessary, and close its pipe."""
        self.process.join(_ENDING_SECONDS)
        if self.process.exitcode is None:
            self.process.kill()
            # Even a killed process does not exit while it is blocked on an unresponsive disk.
            self.process.join(_ENDING_SECONDS)
        self.connection.close()


@contextlib.contextmanager
def _reporting_bugs(connection: Connection) -> Iterator[None]:
    """Send an exception in the `with` block to the parent, unless the host has caused it."""
    try:
        yield
    except Exception as e:
        if isinstance(e, BrokenPipeError | ConnectionResetError) or processes.host_exit_code(e):
            raise
        # If the exception was the end of this connection, nobody receives it.
        connection.send((BUG, WorkerBugError.of(e)))


def _worker_main(
    connection: Connection,
    target: WorkerTarget,
    cancel_flag: Any,
    preload: str,
    heartbeats: Heartbeats,
) -> None:
    processes.begin()
    keep_memory()
    heartbeat.adopt(heartbeats, cancel_flag)

    def emit(event: Any) -> None:
        heartbeat.beat()
        connection.send((EVENT, event))

    def cancelled() -> bool:
        heartbeat.beat()
        return bool(cancel_flag.value)

    with contextlib.suppress(*_DISCONNECTED), _reporting_bugs(connection):
        connection.send((READY, None))
        if preload:
            importlib.import_module(preload)
        background_work: deque[Rest | None] = deque()
        while True:
            sources: list[Connection | int] = [connection]
            while background_work:
                if (oldest := background_work[0]) is not None and not oldest.tell():
                    sources.append(oldest.fileno())
                    break
                background_work.popleft()
                connection.send((DONE, None))
            heartbeat.alive()
            if connection in wait(sources, heartbeat.BEAT_SECONDS if background_work else None):
                message = connection.recv()
                if message is None:
                    return
                background_work.append(target(message[0], emit, cancelled))
                connection.send((FREE, None))
