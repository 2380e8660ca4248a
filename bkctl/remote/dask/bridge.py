"""Start remote agents inside a Dask worker, and relay their requests and events.

An agent lives as long as its Lease, the result of the task that started it, which the scheduler
keeps for the coordinator. It exits when the coordinator or the Dask worker does, or on `close`.
These functions return errors instead of raising them, because Dask would log a failed task with its
arguments.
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
from bkctl.process import progress
from bkctl.process.host.surroundings import with_safe_path
from bkctl.process.processes import describe_exit
from bkctl.process.workers.pool import Again, Emitted, JobLost, PoolEvent
from bkctl.remote.dask.messages import Parcel, Refused

_RUN_AGENT = "import runpy; runpy.run_module('bkctl.remote.dask.agent', None, '__main__', True)"

_GONE = "the remote agent is not running"
_LOOK_SECONDS = 1.0
_REPORT_SECONDS = 0.2
_ENDING_SECONDS = 20.0
_CLOSING = frozenset({"closed", "closing", "failed"})


class About(Struct, frozen=True):
    """The bkctl version, Python version and host of a Dask worker; `worker_id` changes on restart.

    Other bkctl releases must be able to read this, in order to report a version mismatch.
    """

    version: str
    python: str
    host: str
    worker_id: str


class AgentProcess:
    """The agent subprocess that a Dask worker starts to read a TiKV store on its machine."""

    def __init__(self, processes: int, group_readable: bool = False) -> None:
        """Start the agent with `processes` workers; raise OSError if that fails."""
        self._socket, theirs = socket.socketpair()
        with theirs:
            command = with_safe_path([sys.executable, "-c", _RUN_AGENT])
            self._process = subprocess.Popen(
                [*command, str(theirs.fileno()), str(processes), str(int(group_readable))],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                # Keep terminal signals away from the agent, which exits when its socket closes.
                start_new_session=True,
                env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},
            )
        self._connection = Connection(os.dup(self._socket.fileno()))
        self._lock = threading.Lock()
        self._next = 0
        self._waiting: dict[int, queue.SimpleQueue[Any]] = {}
        threading.Thread(target=self._listen, name="bkctl-agent", daemon=True).start()
        threading.Thread(target=self._count_progress, name="bkctl-agent", daemon=True).start()

    def _count_progress(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as steps:
            while steps.read(1):
                progress.made()

    def send(self, asked: Parcel) -> queue.SimpleQueue[Any]:
        """Send a query or a backup job to the agent, and return a queue that receives its replies.

        The queue receives None if the agent exits.
        """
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
        """Ask the agent to stop its running jobs."""
        with self._lock, contextlib.suppress(OSError):
            self._connection.send((0, None))

    def close(self) -> None:
        """Close the socket so that the agent exits, without waiting for it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def wait(self) -> None:
        """Wait for the agent to exit, and kill it after a timeout."""
        try:
            self._process.wait(_ENDING_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    @property
    def death(self) -> str:
        """A message that describes how the agent process exited. Reading it waits for the exit."""
        self.wait()
        return f"{_GONE} ({describe_exit(self._process.returncode).how})"

    def _listen(self) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                number, events = self._connection.recv()
                self._waiting[number].put(events)
                if not isinstance(events, Emitted):
                    del self._waiting[number]
        with self._lock:
            self._connection.close()
            for waiting in self._waiting.values():
                waiting.put(None)
        self.wait()


class Lease:
    """A handle that keeps a store-reading subprocess (the agent) alive while Dask references it.

    This ties the subprocess to the backup: when the backup's client disconnects, Dask drops the
    handle and the subprocess exits. The handle cannot be moved to another Dask worker. `agent` is
    None if the subprocess could not be started.
    """

    def __init__(self, agent: AgentProcess | None) -> None:
        self.agent = agent

    def __reduce__(self) -> Any:
        raise TypeError(
            "internal error: Dask tried to move the handle of a bkctl subprocess (the "
            "agent's lease) between machines, but it cannot be moved to another Dask worker"
        )

    def __del__(self) -> None:
        if self.agent is not None:
            self.agent.close()


def about(dask_worker: Any) -> About:
    """Return the Dask worker's versions, host name and ID; called through `Client.run`."""
    python = ".".join(platform.python_version_tuple()[:2])
    return About(__version__, python, socket.gethostname(), str(dask_worker.id))


def open_agent(worker_id: str, processes: int, group_readable: bool = False) -> Lease:
    """Start the subprocess that reads a TiKV store on this Dask worker's machine.

    This runs as a Dask task, and returns a handle that keeps the subprocess alive. `processes` is
    the number of backup processes that it starts. Nothing is started if the Dask worker has
    restarted, so that its ID is no longer `worker_id`.
    """
    from distributed import get_worker

    if get_worker().id == worker_id:
        with contextlib.suppress(OSError):
            return Lease(AgentProcess(processes, group_readable))
    return Lease(None)


def ask(lease: Lease, question: Parcel) -> Parcel:
    """Send a query to the subprocess that reads a TiKV store, and return the pickled reply.

    This runs as a Dask task. `lease` is the handle of the subprocess. An error is returned as a
    `Refused` reply instead of being raised.
    """
    if lease.agent is None:
        return Parcel(Refused("WorkerDiedError", _GONE))
    answer: Parcel | None = _next(lease.agent, lease.agent.send(question))
    return answer or Parcel(Refused("WorkerDiedError", lease.agent.death))


def run_job(lease: Lease, topic: str, token: int, job: Parcel) -> None:
    """Have the store-reading subprocess back up a batch of key ranges, and relay its progress.

    This runs as a Dask task. `lease` is the handle of the subprocess. Progress events are published
    under the Dask `topic`, tagged with `token` to identify the batch, and all are published before
    the task ends. The last event is JobDone or JobLost.
    """
    from distributed import get_worker

    log_event = get_worker().log_event
    agent = lease.agent
    if agent is None:
        log_event(topic, pickle.dumps((token, [JobLost(0, None, _GONE, Again.ALL)])))
        return
    waiting = agent.send(job)
    events: list[PoolEvent] = []
    due, is_over = 0.0, False
    while not is_over:
        with contextlib.suppress(queue.Empty):
            event = _next(agent, waiting, due if events else math.inf)
            events.append(event or JobLost(0, None, agent.death, Again.ALL))
            is_over = not isinstance(events[-1], Emitted)
        if is_over or time.monotonic() >= due:
            # Each message has a high fixed cost, so events of small ranges are batched.
            log_event(topic, pickle.dumps((token, events)))
            events, due = [], time.monotonic() + _REPORT_SECONDS


def cancel(lease_key: str, dask_worker: Any) -> None:
    """Ask a store-reading subprocess on this Dask worker to stop its backup jobs.

    `lease_key` is the key of the Dask task that started the subprocess. This is called through
    Dask's `Client.run`.
    """
    for agent in _find_agents([lease_key], dask_worker):
        agent.cancel()


async def close(lease_keys: Sequence[str], dask_worker: Any) -> None:
    """Stop agents and wait for them to exit; called through `Client.run`."""
    agents = _find_agents(lease_keys, dask_worker)
    for agent in agents:
        agent.close()
    for agent in agents:
        await asyncio.get_running_loop().run_in_executor(None, agent.wait)


def _find_agents(lease_keys: Sequence[str], dask_worker: Any) -> list[AgentProcess]:
    leases = [dask_worker.data[key] for key in lease_keys if key in dask_worker.data]
    return [lease.agent for lease in leases if lease.agent is not None]


def _next(agent: AgentProcess, waiting: queue.SimpleQueue[Any], due: float = math.inf) -> Any:
    """Wait for the next reply of a remote agent and return it, or None if the agent has exited.

    Raise queue.Empty if nothing arrives before the monotonic time `due`. If the Dask worker is
    shutting down, the agent is stopped.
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
