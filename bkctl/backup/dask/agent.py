"""The process that has a store on the machine that the store is on: `python -m` this module.

It does what a backup of one machine does: pins the store, applies its raft log as it is told, and
runs ranges in worker processes. It is spoken to over a socket (`messages`), by the Dask worker that
started it (`bridge`), and ends with that: its private folders are gone then. What is in a store may
crash a library; that ends a process of this one, not the Dask worker.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.dask.messages import Parcel, Question, Refused
from bkctl.backup.dask.store import WorkerStore
from bkctl.backup.dispatch.local_executor import run_range_job
from bkctl.backup.worker.messages import RangeJob
from bkctl.errors import BkctlError, CancelledError
from bkctl.process.pool import Again, Emitted, JobLost, PoolEvent, WorkerPool, started_pool
from bkctl.process.processes import end_all
from bkctl.process.shortage import what_failed
from bkctl.process.worker import Rest

_LOOK_SECONDS = 2.0


class Numbered(Struct, frozen=True):
    """A job by its number, for the workers' processes."""

    number: int
    job: RangeJob


def run_numbered(job: Numbered, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> Rest:
    """Run a job; what it tells has its number, as what is told of a rest comes later."""
    return run_range_job(job.job, lambda event: emit((job.number, event)), cancelled)


class Agent:
    """Serves what comes through the connection, until that ends."""

    def __init__(self, connection: Connection, pool: WorkerPool) -> None:
        self._connection, self._pool = connection, pool
        self._parent = os.getppid()
        self._inbox: deque[tuple[int, RangeJob | Question]] = deque()
        self._is_cancelled = self._is_alone = False
        self.store = WorkerStore(self._must_stop)

    def serve(self) -> None:
        """Do all that is asked for."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            while not self._is_alone:
                for happened in self._pool.wait(_LOOK_SECONDS, [self._connection]):
                    self._pass_on(happened)
                self._read()
                while self._inbox and not self._is_alone:
                    self._take(*self._inbox.popleft())

    def _read(self) -> None:
        """Read what has come, and notice that nobody is there any more."""
        try:
            while self._connection.poll():
                number, parcel = self._connection.recv()
                if parcel is None:
                    self._cancel()
                else:
                    self._inbox.append((number, parcel.open()))
        except (EOFError, OSError):
            self._is_alone = True
        self._is_alone |= os.getppid() != self._parent

    def _must_stop(self) -> bool:
        """For what takes long: whether it is to be given up."""
        self._read()
        return self._is_alone or self._is_cancelled

    def _cancel(self) -> None:
        self._is_cancelled = True
        waiting = [number for number, asked in self._inbox if isinstance(asked, RangeJob)]
        for number in (*waiting, *(job.number for job in self._pool.queued)):
            self._refuse(number, "stopped")
        self._inbox = deque(each for each in self._inbox if each[0] not in waiting)
        self._pool.cancel()

    def _refuse(self, number: int, reason: str) -> None:
        self._connection.send((number, JobLost(0, None, reason, Again.NOTHING)))

    def _take(self, number: int, asked: RangeJob | Question) -> None:
        if isinstance(asked, Question):
            self._connection.send((number, Parcel(self._answer(asked))))
            return
        try:
            job = self.store.localise(asked)
        except BkctlError as e:
            self._refuse(number, str(e))
        except OSError as e:
            self._refuse(number, what_failed(e))
        else:
            self._pool.submit(Numbered(number, job))

    def _answer(self, asked: Question) -> Any:
        try:
            return asked.method(self.store, *asked.args)
        except CancelledError:
            return Refused("BkctlError", "the agent was told to stop")
        except BkctlError as e:
            return Refused.of(e)
        except (OSError, MemoryError) as e:
            return Refused("BkctlError", what_failed(e))

    def _pass_on(self, happened: PoolEvent) -> None:
        """Tell what happened in the pool, by the number of the job that it is of."""
        if isinstance(happened, Emitted):
            number, event = happened.event
            happened = replace(happened, event=event)
        else:
            number = happened.job.number
        self._connection.send((number, replace(happened, job=None)))


def main() -> None:
    """Serve the socket whose descriptor is given, with as many workers as are asked for."""
    for ignored in (signal.SIGINT, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda signum, frame: sys.exit(128 + signum))
    os.umask(0o077)
    connection = Connection(int(sys.argv[1]))
    try:
        # They are forked before there is anything else.
        with started_pool(int(sys.argv[2]), run_numbered, "bkctl.backup.worker.main") as pool:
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
