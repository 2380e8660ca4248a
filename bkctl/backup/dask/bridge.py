"""What runs in a Dask worker: it starts agents, and passes on what they are told and tell.

An agent lives as long as its Lease, which is the result of the task that started it, and which the
scheduler keeps for the coordinator: it is gone with that, with this worker, and with `close`.
Nothing here raises: Dask would log the task with its arguments. What failed is in the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import pickle
import platform
import queue
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

from msgspec import Struct

from bkctl import __version__
from bkctl.backup.dask.messages import Parcel, Refused
from bkctl.process.pool import Again, Emitted, JobLost, PoolEvent
from bkctl.process.processes import ending_of

_GONE = "the agent is gone"
_LOOK_SECONDS = 1.0
_TELL_SECONDS = 0.2
_ENDING_SECONDS = 20.0
_CLOSING = frozenset({"closed", "closing", "failed"})


class About(Struct, frozen=True):
    """A Dask worker and what it runs; `worker_id` is another one's after a restart.

    Other releases must be able to read it, to say that they are others.
    """

    version: str
    python: str
    host: str
    worker_id: str


class AgentProcess:
    """An agent's process, as the worker has it."""

    def __init__(self, processes: int) -> None:
        """Start it; raises OSError."""
        self._socket, theirs = socket.socketpair()
        with theirs:
            command = [sys.executable, "-m", "bkctl.backup.dask.agent"]
            self._process = subprocess.Popen(
                [*command, str(theirs.fileno()), str(processes)],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                # What a terminal sends to the worker is not the agent's: it ends with the socket.
                start_new_session=True,
                env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},
            )
        self._connection = Connection(os.dup(self._socket.fileno()))
        self._lock = threading.Lock()
        self._next = 0
        self._waiting: dict[int, queue.SimpleQueue[Any]] = {}
        threading.Thread(target=self._listen, name="bkctl-agent", daemon=True).start()

    def send(self, asked: Parcel) -> queue.SimpleQueue[Any]:
        """Send a question or a job; the queue gets what comes of it, and None if the agent ends."""
        own: queue.SimpleQueue[Any] = queue.SimpleQueue()
        with self._lock:
            self._next += 1
            self._waiting[self._next] = own
            try:
                self._connection.send((self._next, asked))
            except OSError:
                own.put(None)
        return own

    def cancel(self) -> None:
        """Have it stop what is in work."""
        with self._lock, contextlib.suppress(OSError):
            self._connection.send((0, None))

    def close(self) -> None:
        """Have it end, and do not wait for that."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def wait(self) -> None:
        """Wait for its end, though not for ever."""
        try:
            self._process.wait(_ENDING_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    @property
    def death(self) -> str:
        """How it ended."""
        self.wait()
        return f"{_GONE} ({ending_of(self._process.returncode).how})"

    def _listen(self) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                number, told = self._connection.recv()
                self._waiting[number].put(told)
                if not isinstance(told, Emitted):
                    del self._waiting[number]
        with self._lock:
            self._connection.close()
            for waiting in self._waiting.values():
                waiting.put(None)
        self.wait()


class Lease:
    """Keeps an agent as long as Dask keeps this; it cannot be moved to another worker.

    `agent` is None where none could be started.
    """

    def __init__(self, agent: AgentProcess | None) -> None:
        self.agent = agent

    def __reduce__(self) -> Any:
        raise TypeError("an agent stays where it is")

    def __del__(self) -> None:
        if self.agent is not None:
            self.agent.close()


def about(dask_worker: Any) -> About:
    """Run by `Client.run`: who the worker is."""
    python = ".".join(platform.python_version_tuple()[:2])
    return About(__version__, python, socket.gethostname(), str(dask_worker.id))


def open_agent(worker_id: str, processes: int) -> Lease:
    """A task: start an agent, unless it is another worker by now than it is meant for."""
    from distributed import get_worker

    if get_worker().id == worker_id:
        with contextlib.suppress(OSError):
            return Lease(AgentProcess(processes))
    return Lease(None)


def ask(lease: Lease, question: Parcel) -> Parcel:
    """A task: have an agent answer a question."""
    if lease.agent is None:
        return Parcel(Refused("WorkerDiedError", _GONE))
    answer: Parcel | None = _next(lease.agent, lease.agent.send(question))
    return answer or Parcel(Refused("WorkerDiedError", lease.agent.death))


def run_job(lease: Lease, topic: str, token: int, job: Parcel) -> None:
    """A task: have an agent run a RangeJob; what comes of it is logged as events of `topic`.

    All of them come before this task's end. The last tells of the job's: it is no Emitted.
    """
    from distributed import get_worker

    log_event = get_worker().log_event
    agent = lease.agent
    if agent is None:
        log_event(topic, pickle.dumps((token, [JobLost(0, None, _GONE, Again.ALL)])))
        return
    waiting = agent.send(job)
    told: list[PoolEvent] = []
    due, is_over = 0.0, False
    while not is_over:
        with contextlib.suppress(queue.Empty):
            happened = _next(agent, waiting, due if told else math.inf)
            told.append(happened or JobLost(0, None, agent.death, Again.ALL))
            is_over = not isinstance(told[-1], Emitted)
        if is_over or time.monotonic() >= due:
            # Messages cost more than what is in them, so small ranges share one.
            log_event(topic, pickle.dumps((token, told)))
            told, due = [], time.monotonic() + _TELL_SECONDS


def cancel(lease_key: str, dask_worker: Any) -> None:
    """Run by `Client.run`: have an agent stop what is in work."""
    for agent in _agents_of([lease_key], dask_worker):
        agent.cancel()


async def close(lease_keys: Sequence[str], dask_worker: Any) -> None:
    """Run by `Client.run`: end agents, and wait for that."""
    agents = _agents_of(lease_keys, dask_worker)
    for agent in agents:
        agent.close()
    for agent in agents:
        await asyncio.get_running_loop().run_in_executor(None, agent.wait)


def _agents_of(lease_keys: Sequence[str], dask_worker: Any) -> list[AgentProcess]:
    """Those that are there, of leases by their keys in Dask."""
    leases = [dask_worker.data[key] for key in lease_keys if key in dask_worker.data]
    return [lease.agent for lease in leases if lease.agent is not None]


def _next(agent: AgentProcess, waiting: queue.SimpleQueue[Any], due: float = math.inf) -> Any:
    """What comes next, None once the agent has ended; it ends with its Dask worker.

    Raises queue.Empty where nothing comes until `due`.
    """
    from distributed import get_worker

    worker = get_worker()
    while True:
        try:
            return waiting.get(timeout=max(0.0, min(_LOOK_SECONDS, due - time.monotonic())))
        except queue.Empty:
            if worker.status.name in _CLOSING:
                agent.close()
            if time.monotonic() >= due:
                raise
