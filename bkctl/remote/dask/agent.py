"""Run the remote agent, which reads a store on the store's own machine (`python -m` this module).

Like a local backup, the agent snapshots the store, applies its Raft log as instructed, and runs
ranges in worker processes. The Dask worker that started it (`bridge`) talks to it over a socket
(`messages`). When that socket closes, the agent removes its temporary directories and exits. If
corrupt data crashes a library, only a process of the agent dies, not the Dask worker.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, CancelledError
from bkctl.process import progress
from bkctl.process.bugs import WorkerBugError
from bkctl.process.files.access import let_group_read
from bkctl.process.host import priority
from bkctl.process.host.open_files import raise_open_file_limit
from bkctl.process.processes import end_all
from bkctl.process.shortage import describe_failure, shortage_from_error
from bkctl.process.workers.pool import Again, Emitted, JobLost, PoolEvent, WorkerPool, started_pool
from bkctl.process.workers.worker import Rest
from bkctl.remote.dask.messages import Parcel, Question, Refused
from bkctl.remote.dask.store import WorkerStore
from bkctl.source.dispatch.executor import StoreJob
from bkctl.source.dispatch.local_executor import run_range_job
from bkctl.source.worker.messages import RangeJob

_LOOK_SECONDS = 2.0


class Numbered(Struct, frozen=True):
    """A batch of key ranges to back up, tagged with a request number to match replies to it."""

    number: int
    job: RangeJob | StoreJob
    lowers_priority: bool = False


def run_numbered(
    job: Numbered, emit: Callable[[Any], None], cancelled: Callable[[], bool]
) -> Rest | None:
    """Back up a batch of key ranges in a worker process, and report progress through `emit`.

    Each event is tagged with the number of the request that submitted the batch, because upload
    events can arrive after the worker has started another batch. Return a handle with which to wait
    for the remaining uploads.
    """

    def emit_numbered(event: Any) -> None:
        emit((job.number, event))

    if job.lowers_priority:
        priority.lower()
    return run_range_job(job.job, emit_numbered, cancelled)


class Agent:
    """The server on a store's machine that runs backup jobs and answers queries about the store.

    It receives requests from one Dask worker, until their connection closes.
    """

    def __init__(self, connection: Connection, pool: WorkerPool) -> None:
        self._connection, self._pool = connection, pool
        self._parent = os.getppid()
        self._inbox: deque[tuple[int, RangeJob | StoreJob | Question]] = deque()
        self._is_cancelled = self._is_disconnected = False
        self.store = WorkerStore(self._must_stop)

    def serve(self) -> None:
        """Handle requests and forward worker events until the Dask worker disconnects."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            while not self._is_disconnected:
                for pool_event in self._pool.wait(_LOOK_SECONDS, [self._connection]):
                    self._forward_event(pool_event)
                self._read()
                while self._inbox and not self._is_disconnected:
                    self._take(*self._inbox.popleft())
                self._pool.check_active()

    def _read(self) -> None:
        try:
            while self._connection.poll():
                number, parcel = self._connection.recv()
                if parcel is None:
                    self._cancel()
                else:
                    self._inbox.append((number, parcel.open()))
        except (EOFError, OSError):
            self._is_disconnected = True
        self._is_disconnected |= os.getppid() != self._parent

    def _must_stop(self) -> bool:
        """Return whether a long operation should stop because of cancellation or disconnection."""
        self._read()
        return self._is_disconnected or self._is_cancelled

    def _cancel(self) -> None:
        self._is_cancelled = True
        waiting = [number for number, request in self._inbox if not isinstance(request, Question)]
        for number in (*waiting, *(job.number for job in self._pool.queued)):
            self._refuse(number, "the backup was stopped before the job started")
        self._inbox = deque(each for each in self._inbox if each[0] not in waiting)
        self._pool.cancel()

    def _refuse(self, number: int, reason: str) -> None:
        self._connection.send((number, JobLost(0, None, reason, Again.NOTHING)))

    def _take(self, number: int, request: RangeJob | StoreJob | Question) -> None:
        if isinstance(request, Question):
            self._connection.send((number, Parcel(self._answer(request))))
            return
        try:
            job = self.store.localise(request)
        except BkctlError as e:
            self._refuse(number, str(e))
        except OSError as e:
            self._refuse(number, describe_failure(e))
        except Exception as e:  # noqa: BLE001 - the coordinator raises it
            bug = _as_bug(e)
            self._connection.send((number, JobLost(0, None, str(bug), Again.NOTHING, bug=bug)))
        else:
            self._pool.submit(Numbered(number, job, self.store.lowers_priority))

    def _answer(self, request: Question) -> Any:
        try:
            return request.method(self.store, *request.args)
        except CancelledError:
            return Refused("BkctlError", "the remote agent was asked to stop")
        except BkctlError as e:
            return Refused.of(e)
        except (OSError, MemoryError) as e:
            return Refused("BkctlError", describe_failure(e))
        except Exception as e:  # noqa: BLE001 - the coordinator raises it
            return _as_bug(e)

    def _forward_event(self, pool_event: PoolEvent) -> None:
        """Relay a progress event from a local backup process to the Dask worker.

        The event is tagged with the number of the request that it belongs to.
        """
        if isinstance(pool_event, Emitted):
            number, event = pool_event.event
            pool_event = replace(pool_event, event=event)
        else:
            number = pool_event.job.number
        self._connection.send((number, replace(pool_event, job=None)))


def _as_bug(error: Exception) -> WorkerBugError:
    """Return the report of an unexpected exception; raise it if it only shows a shortage."""
    if shortage_from_error(error) is not None:
        raise error
    return WorkerBugError.of(error)


def _report_progress() -> None:
    """Have progress write a byte to stdout, which the Dask worker reads, at most once a second."""
    told_at = 0.0

    def tell() -> None:
        nonlocal told_at
        if time.monotonic() - told_at >= 1:
            told_at = time.monotonic()
            with contextlib.suppress(BrokenPipeError):  # The agent is about to exit too.
                os.write(sys.stdout.fileno(), b".")

    progress.report_to(tell)


def main() -> None:
    """Run the subprocess that reads a TiKV store for a Dask worker, until that worker disconnects.

    The command-line arguments are the file descriptor of the socket to the Dask worker, the
    number of backup processes to start, and 1 if the files they write are group-readable or else 0.
    """
    for ignored in (signal.SIGINT, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda signum, frame: sys.exit(128 + signum))
    os.umask(0o077)
    raise_open_file_limit()
    if sys.argv[3:] == ["1"]:
        let_group_read()
    connection = Connection(int(sys.argv[1]))
    _report_progress()
    try:
        # Fork the workers before any store is open.
        with started_pool(int(sys.argv[2]), run_numbered, "bkctl.source.worker.main") as pool:
            pool.adjust_with(int(sys.argv[2]))
            agent = Agent(connection, pool)
            try:
                agent.serve()
            finally:
                pool.cancel()
                pool.terminate()
                agent.store.close()
    finally:
        end_all()


if __name__ == "__main__":
    main()
