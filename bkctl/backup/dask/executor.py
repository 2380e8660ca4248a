"""An Executor over many machines, by Dask: ranges are read where their stores are.

Workers say which stores they can read by resources: `dask worker tcp://… --resources "store-4=2"`.
For each store one of them starts an agent, which pins it and takes part in the election; the others
that have the resource follow: they pin the store themselves, and are told the same decisions. So
does one that comes in the place of a worker that was lost. All must come to the same.
"""

from __future__ import annotations

import contextlib
import queue
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.dask.cluster_file import ClusterStore
from bkctl.backup.dask.locks import RemoteLockDecisions, decide_locks
from bkctl.backup.dask.open_stores import Readers, how_to_start, open_remote, open_source
from bkctl.backup.dask.remote import RemoteAgent, RemoteSource
from bkctl.backup.dask.scheduler import DaskWorker, Scheduler, WorkerLostError, beside
from bkctl.backup.dispatch.unchanged_files import Changes
from bkctl.backup.worker.messages import BackupTask, RangeJob
from bkctl.cluster.open_store import OpenStore
from bkctl.cluster.stores import Stores, options_of
from bkctl.errors import WorkerDiedError
from bkctl.process.pool import Again, Emitted, JobLost, PoolEvent
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.names import MAX_WRITER
from bkctl.store.open_store import SourceOptions

GRACE_SECONDS = 30.0
"""So long a worker for a store is waited for, where there is none."""

_ATTEMPTS = 3
_STOPPING_SECONDS = 15.0
_STEP_SECONDS = 0.5


class _Sent(Struct, eq=False):
    """A job on its way."""

    job: RangeJob
    agent: RemoteAgent
    future: Any


class DaskExecutor:
    """An Executor of Dask's workers; all methods are called from one thread."""

    def __init__(
        self, scheduler: Scheduler, stores: Sequence[ClusterStore], *, grace: float = GRACE_SECONDS
    ) -> None:
        """`stores` are those to be opened, in this order; for `grace` seconds one is waited for."""
        self._scheduler, self._stores, self._grace = scheduler, stores, grace
        self._readers: Sequence[Readers] = ()
        # What Dask's threads tell of jobs, by their numbers: what happened, or that a task ended.
        self._inbox: queue.SimpleQueue[tuple[int, list[PoolEvent]]] = queue.SimpleQueue()
        self._topic = scheduler.subscribe(self._inbox.put)
        self._sent: dict[int, _Sent] = {}
        self._tokens = self._processes = 0
        self._writers: set[int] = set()
        self._stopped_at: float | None = None
        self._rate_share = 1
        self._decisions: RemoteLockDecisions | None = None

    # What an Executor does.

    @property
    def busy(self) -> bool:
        return bool(self._sent) or any(own.waiting for own in self._readers)

    @property
    def free(self) -> int:
        return sum(self.room_in(view) for view in range(len(self._readers)))

    def jobs_in(self, view: int) -> int:
        return max(1, self._readers[view].slots)

    def room_in(self, view: int) -> int:
        own = self._readers[view]
        slots = max(1, sum(agent.slots for agent in own.agents))
        taken = sum(map(self._taken_of, own.agents))
        return max(0, slots - taken - len(own.waiting))

    def _taken_of(self, agent: RemoteAgent) -> int:
        return sum(sent.agent is agent for sent in self._sent.values())

    def staff(self, parts: int) -> int:
        """Workers that follow join meanwhile."""
        for own in self._readers:
            if not own.first.is_live:
                self._recruit(own)
        self._rate_share = max(1, sum(len(own.agents) + len(own.joining) for own in self._readers))
        return max(1, min(sum(own.slots for own in self._readers), parts))

    def submit(self, job: RangeJob) -> None:
        own = self._readers[job.ranges[0][1].view]
        own.waiting.append(job)
        self._dispatch(own)

    def cancel(self) -> None:
        """What does not stop in time is not waited for."""
        self._stopped_at = time.monotonic()
        for own in self._readers:
            own.waiting.clear()
            for agent in own.agents:
                beside(agent.cancel)

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        """Raises WorkerDiedError where the scheduler is lost."""
        events: list[PoolEvent] = []
        until = None if timeout is None else time.monotonic() + timeout
        while True:
            self._look_after(events)
            left = _STEP_SECONDS if until is None else until - time.monotonic()
            with contextlib.suppress(queue.Empty):
                pause = 0.0 if events else max(0.0, min(_STEP_SECONDS, left))
                self._take(*self._inbox.get(timeout=pause), events)
                while True:
                    self._take(*self._inbox.get_nowait(), events)
            for own in self._readers:
                self._dispatch(own)
            if events or not self.busy or (until is not None and time.monotonic() >= until):
                return events

    def dismiss(self) -> None:
        """Agents end with their stores."""

    def find_changes(
        self, source: OpenStore, ranges: Sequence[BackupRange], start_ts: int, end_ts: int
    ) -> Changes:
        assert isinstance(source, RemoteSource)
        return source.find_changes(ranges, start_ts, end_ts)

    def route_locks(
        self,
        task: BackupTask,
        ranges: Sequence[BackupRange],
        stores: Stores,
        routes: Sequence[BackupRange] | None,
    ) -> BackupTask:
        """Locks are decided now, as no machine has all that decides them."""
        sources = [own.first for own in self._readers]
        self._decisions = decide_locks(sources, ranges, task.end_ts, routes)
        return task

    def open_stores(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool],
        *,
        chooses: bool,
        allow_minority: bool,
    ) -> Stores:
        """UsageError where no worker has a store, or bkctl is another there."""
        for attempt in range(_ATTEMPTS):
            is_last = attempt == _ATTEMPTS - 1
            try:
                stores = open_remote(
                    self._scheduler,
                    self._stores,
                    options_of(options),
                    self._grace,
                    is_cancelled,
                    allow_minority=allow_minority,
                )
            except WorkerLostError:
                if is_last:
                    raise
                continue  # with those that are left
            if is_last or not stores.is_troubled:
                break
            stores.close()
        self._readers = stores.readers
        for own in self._readers:
            self._enlist(own, own.first.agent)
        return stores

    # Running.

    def _dispatch(self, own: Readers) -> None:
        while own.waiting and self._stopped_at is None:
            free = [agent for agent in own.agents if self._taken_of(agent) < agent.slots]
            if not free:
                return
            agent = min(free, key=lambda each: self._taken_of(each) / each.slots)
            self._send(own.waiting.popleft(), agent)

    def _send(self, job: RangeJob, agent: RemoteAgent) -> None:
        self._tokens += 1
        token, storage = self._tokens, job.task.storage
        if storage.rate_limit is not None:
            rate = max(1, storage.rate_limit.bytes_per_second // self._rate_share)
            limit = replace(storage.rate_limit, bytes_per_second=rate)
            storage = replace(storage, rate_limit=limit)
        # An agent has a cipher of its own: a key that has left no machine.
        task = replace(job.task, storage=storage, writer=agent.writer, staging_cipher=None)
        decided = None
        if self._decisions is not None:
            decided = self._decisions.within(brange for _, brange in job.ranges)
        future = agent.run(replace(job, task=task, decided=decided), self._topic, token)
        self._sent[token] = _Sent(job, agent, future)
        future.add_done_callback(lambda _: self._inbox.put((token, [])))

    def _take(self, token: int, told: list[PoolEvent], events: list[PoolEvent]) -> None:
        """Note what was told of a job; nothing, where its task has ended."""
        sent = self._sent.get(token)
        if sent is None:
            return
        if not told:  # its own end would have come before
            self._lose(token, f"Dask worker {sent.agent.worker} lost its task", events)
        for happened in told:
            if isinstance(happened, JobLost) and happened.again is Again.ALL:
                self._lose_agent(sent.agent, happened.reason, events)
                return
            if not isinstance(happened, Emitted):
                self._sent.pop(token).future.release()
            worker = sent.agent.first_worker + happened.worker
            events.append(replace(happened, worker=worker, job=sent.job))

    # Losing and gaining workers.

    def _look_after(self, events: list[PoolEvent]) -> None:
        """Notice which workers have come and gone, and what nobody is left to do."""
        if self._scheduler.is_lost:
            raise WorkerDiedError(
                f"the connection to the Dask scheduler {self._scheduler.address} broke; nothing is "
                "published, --resume takes up what was finished"
            )
        now, present = time.monotonic(), self._scheduler.present
        if self._stopped_at is not None and now - self._stopped_at > _STOPPING_SECONDS:
            self._sent.clear()
        for own in self._readers:
            own.tried &= present
            for agent in [each for each in own.agents if each.worker.address not in present]:
                self._lose_agent(agent, f"Dask worker {agent.worker} was lost", events)
            for address in [address for address, coming in own.joining.items() if coming.done()]:
                coming = own.joining.pop(address)
                if error := coming.exception():
                    own.trouble = str(error)
                else:
                    self._enlist(own, coming.result())
            if own.lonely_since is None:
                continue
            if self._stopped_at is None and self.busy:
                self._recruit(own)
            if not own.joining and now - own.lonely_since >= self._grace:
                why = self._why_nobody(own)
                while own.waiting:
                    events.append(JobLost(0, own.waiting.popleft(), why, Again.NOTHING))

    def _why_nobody(self, own: Readers) -> str:
        todo = how_to_start(self._scheduler.address, own.store.id)
        return (
            f"store {own.store.id}: the Dask worker that read it was lost, and no other that can "
            f"came within {self._grace:.0f} s; {todo}{own.trouble and f' ({own.trouble})'}"
        )

    def _lose_agent(self, agent: RemoteAgent, why: str, events: list[PoolEvent]) -> None:
        for own in self._readers:
            if agent in own.agents:
                own.agents.remove(agent)
                # Its Dask worker may still be there, for another agent.
                own.tried.discard(agent.worker.address)
                if not own.agents:
                    own.lonely_since = time.monotonic()
        agent.release()
        for token in [token for token, sent in self._sent.items() if sent.agent is agent]:
            self._lose(token, why, events)

    def _lose(self, token: int, why: str, events: list[PoolEvent]) -> None:
        sent = self._sent.pop(token)
        sent.future.cancel()
        events.append(JobLost(sent.agent.first_worker, sent.job, why, Again.ALL))

    def _recruit(self, own: Readers) -> None:
        """Have all workers follow that have the store and do not take part yet."""
        for worker in self._scheduler.workers:
            if own.store.id in worker.slots and worker.address not in own.tried:
                own.tried.add(worker.address)
                own.joining[worker.address] = beside(partial(self._follow, own, worker))

    def _follow(self, own: Readers, worker: DaskWorker) -> RemoteAgent:
        """In a thread of its own: let a worker follow."""

        def is_over() -> bool:
            return own.is_over or self._stopped_at is not None

        source = open_source(self._scheduler, worker, own.store, own.options, is_over, follows=own)
        return source.agent

    def _enlist(self, own: Readers, agent: RemoteAgent) -> None:
        own.agents.append(agent)
        own.tried.add(agent.worker.address)
        own.lonely_since = None
        agent.first_worker = self._processes
        self._processes += agent.slots
        # In names of files: one that no other agent has; of another run, hardly.
        while (number := 1 + secrets.randbelow(MAX_WRITER)) in self._writers:
            pass
        self._writers.add(number)
        agent.writer = number


@contextlib.contextmanager
def dask_executor(address: str, stores: Sequence[ClusterStore]) -> Iterator[DaskExecutor]:
    """An Executor with the workers of the scheduler at `address` (tcp:// or tls://)."""
    with Scheduler(address) as scheduler:
        yield DaskExecutor(scheduler, stores)
