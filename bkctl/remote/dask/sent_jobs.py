"""Send jobs to the agents on other machines, and turn what comes back into pool events."""

from __future__ import annotations

import contextlib
import queue
import secrets
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, replace

from bkctl.process import progress
from bkctl.process.workers.pool import Again, Emitted, JobDone, JobLost, PoolEvent
from bkctl.remote.dask.remote import RemoteAgent
from bkctl.remote.dask.scheduler import Scheduler
from bkctl.repository.backupmeta.names import MAX_WRITER
from bkctl.source.dispatch.executor import StoreJob
from bkctl.source.worker.messages import RangeJob
from bkctl.storage.url import StorageSpec

StorageFor = Callable[[RemoteAgent, StorageSpec, "Path | None"], StorageSpec]
"""Returns how an agent's machine opens a storage; the directory is set if it writes files."""


class _Sent(Struct, eq=False):
    """An unfinished job, with the agent and the Dask future that run it."""

    job: RangeJob | StoreJob
    agent: RemoteAgent
    future: Any


class SentJobs:
    """The jobs that agents are running. All methods must be called from one thread."""

    def __init__(self, scheduler: Scheduler) -> None:
        # Events from Dask's threads, by job token; an empty list means that the Dask task ended.
        self._inbox: queue.SimpleQueue[tuple[int, list[PoolEvent]]] = queue.SimpleQueue()
        self._topic = scheduler.subscribe(self._inbox.put)
        self._sent: dict[int, _Sent] = {}
        self._running: Counter[RemoteAgent] = Counter()
        self._tokens = self._processes = 0
        self._writers: set[int] = set()

    def __len__(self) -> int:
        return len(self._sent)

    def running_on(self, agent: RemoteAgent) -> int:
        """Return the number of an agent's unfinished jobs."""
        return self._running[agent]

    def number(self, agent: RemoteAgent) -> None:
        """Assign a new remote agent its worker indexes, and a unique number for its file names."""
        agent.first_worker = self._processes
        self._processes += agent.slots
        # Unique among agents, and unlikely to repeat in another run.
        while (number := 1 + secrets.randbelow(MAX_WRITER)) in self._writers:
            pass
        self._writers.add(number)
        agent.writer = number

    def send(
        self, job: RangeJob | StoreJob, agent: RemoteAgent, as_sent: RangeJob | StoreJob
    ) -> None:
        """Start `job` on the remote process `agent`.

        `as_sent` is the copy of the job that is adapted to the agent's machine, and is what
        actually runs. Events refer to the original `job`.
        """
        self._tokens += 1
        token = self._tokens
        future = agent.run(as_sent, self._topic, token)
        self._sent[token] = _Sent(job, agent, future)
        self._running[agent] += 1
        future.add_done_callback(lambda _: self._inbox.put((token, [])))

    def receive(
        self, seconds: float, events: list[PoolEvent], on_lost: Callable[[RemoteAgent, str], None]
    ) -> None:
        """Wait up to `seconds` for events, and append all that have arrived to `events`.

        `on_lost` receives each agent that has died, with the reason, and must call `lose`.
        """
        with contextlib.suppress(queue.Empty):
            self._take(*self._inbox.get(timeout=seconds), events, on_lost)
            while True:
                self._take(*self._inbox.get_nowait(), events, on_lost)

    def lose(self, agent: RemoteAgent, why: str, events: list[PoolEvent]) -> None:
        """Release an agent that is gone, and append the loss of its jobs to `events`."""
        agent.release()
        for token in [token for token, sent in self._sent.items() if sent.agent is agent]:
            self._lose(token, why, events)

    def abandon(self) -> None:
        """Stop waiting for the unfinished jobs."""
        self._sent.clear()
        self._running.clear()

    def _take(
        self,
        token: int,
        job_events: list[PoolEvent],
        events: list[PoolEvent],
        on_lost: Callable[[RemoteAgent, str], None],
    ) -> None:
        sent = self._sent.get(token)
        if sent is None:
            return
        if not job_events:  # a job that ends normally reports that before its task ends
            self._lose(token, f"Dask worker {sent.agent.worker} lost its task", events)
        for event in job_events:
            if isinstance(event, JobLost) and event.again is Again.ALL:
                on_lost(sent.agent, event.reason)
                return
            if isinstance(event, JobLost) and event.bug is not None:
                raise event.bug.on_host(sent.agent.prefix)
            if not isinstance(event, Emitted):
                self._end(token).future.release()
            if isinstance(event, JobDone):
                progress.made()
            worker = sent.agent.first_worker + event.worker
            events.append(replace(event, worker=worker, job=sent.job))

    def _lose(self, token: int, why: str, events: list[PoolEvent]) -> None:
        sent = self._end(token)
        sent.future.cancel()
        events.append(JobLost(sent.agent.first_worker, sent.job, why, Again.ALL))

    def _end(self, token: int) -> _Sent:
        sent = self._sent.pop(token)
        self._running[sent.agent] -= 1
        return sent


def adapted(
    job: RangeJob | StoreJob, agent: RemoteAgent, storage_for: StorageFor, rate_share: int
) -> RangeJob | StoreJob:
    """Return a copy of `job` with the storage settings for the machine of `agent`.

    `storage_for` converts the settings of each storage. The rate limit is divided by `rate_share`.
    """
    if isinstance(job, StoreJob):
        storages = {
            name: storage_for(agent, value, None)
            for name, value in asdict(job.job).items()
            if isinstance(value, StorageSpec)
        }
        return replace(job, job=replace(job.job, **storages))
    storage, chain = storage_for(agent, job.task.storage, job.task.staging), job.task.chain
    if storage.rate_limit is not None:
        rate = max(1, storage.rate_limit.bytes_per_second // rate_share)
        storage = replace(storage, rate_limit=replace(storage.rate_limit, bytes_per_second=rate))
    if chain is not None:
        chain = replace(chain, storage=storage_for(agent, chain.storage, None))
    # Each agent generates its own staging key, so that the key never leaves its machine.
    task = replace(job.task, storage=storage, chain=chain, writer=agent.writer, staging_cipher=None)
    return replace(job, task=task)
