"""Run jobs that need no store, such as reading a backup, on the workers of a cluster's hosts."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, UsageError, WorkerDiedError
from bkctl.process import heartbeat
from bkctl.process.threads import Threads
from bkctl.process.workers.pool import Again, Emitted, JobLost, PoolEvent
from bkctl.remote.dask.cluster_file import ClusterStore
from bkctl.remote.dask.remote import RemoteAgent, close_agents
from bkctl.remote.dask.scheduler import DaskWorker, Scheduler, run_in_daemon_thread
from bkctl.remote.dask.sent_jobs import SentJobs, StorageFor, adapted
from bkctl.remote.dask.store import WorkerStore
from bkctl.source.dispatch.executor import StoreJob
from bkctl.source.worker.messages import RangeJob
from bkctl.storage.base import Storage, map_concurrently
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.verdict.notice import Notify

CHECK_SECONDS = 45.0
"""How long a host may take to show that it reaches a storage or a cluster."""

_STOPPING_SECONDS = 15.0
_STEP_SECONDS = 0.5
_QUEUED_PER_WORKER = 8
_TAIL = 4096


class JobQueue[T]:
    """A first-in, first-out queue of jobs, each of which can prefer the hosts of certain stores.

    Stores are identified by their addresses.
    """

    def __init__(self) -> None:
        self._jobs: OrderedDict[int, tuple[T, Collection[str]]] = OrderedDict()
        self._near: defaultdict[str, OrderedDict[int, None]] = defaultdict(OrderedDict)
        self._count = 0

    def __len__(self) -> int:
        return len(self._jobs)

    def add(self, job: T, near: Collection[str] = ()) -> None:
        """Queue a job that runs best on the host of one of the stores `near`."""
        self._count += 1
        self._jobs[self._count] = job, frozenset(near)
        for address in near:
            self._near[address][self._count] = None

    def take_near(self, address: str) -> T | None:
        """Remove and return the oldest job that prefers this store, or return None."""
        own = self._near.get(address)
        return self._take(next(iter(own))) if own else None

    def take_oldest(self) -> T | None:
        """Remove and return the oldest job, or return None."""
        return self._take(next(iter(self._jobs))) if self._jobs else None

    def _take(self, number: int) -> T:
        job, near = self._jobs.pop(number)
        for address in near:
            del self._near[address][number]
        return job


class HostPool:
    """A pool of worker processes on several hosts, with the interface `Workers`.

    The pool starts one remote process (agent) per TiKV store, but opens no store. A host that is
    lost is left out with a warning. That host's `RangeJob`s are reported as lost, and its
    `StoreJob`s run again elsewhere. The messages of a `StoreJob` are therefore delivered only when
    the job ends. All methods must be called from one thread.

    `lost_jobs` counts the jobs of lost hosts, which `JobLoop` repeats. They may still be running.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        stores: Sequence[ClusterStore],
        storage_for: StorageFor,
        warn: Notify,
        work_dir: Path | None = None,
        *,
        is_low_priority: bool = True,
    ) -> None:
        """Start a remote process (agent) on the host of each of the `stores`.

        Raise BkctlError if an agent cannot create a directory in `work_dir`.
        """
        self._is_low_priority = is_low_priority
        self._scheduler, self._storage_for, self._warn = scheduler, storage_for, warn
        self._sent = SentJobs(scheduler)
        self._queue: JobQueue[RangeJob | StoreJob] = JobQueue()
        self._messages: dict[int, list[Emitted]] = {}
        self._readable: set[StorageSpec] = set()
        self._stopped_at: float | None = None
        self.lost_jobs = 0
        self._agents: list[RemoteAgent] = []
        scheduler.look()
        pairs = [(s, w) for s in stores for w in scheduler.workers if s.id in w.slots]
        try:
            with Threads(max(1, len(pairs)), thread_name_prefix="agent") as threads:
                list(threads.map(lambda pair: self._start(pair[0], pair[1], work_dir), pairs))
            self._require_hosts()
        except BaseException:
            self.close()
            raise
        self._agents.sort(key=lambda agent: agent.store.id)
        for agent in self._agents:
            self._sent.number(agent)
        self._host_names = [a.store.host or a.host for a in self._agents for _ in range(a.slots)]

    def _start(self, store: ClusterStore, worker: DaskWorker, work_dir: Path | None) -> None:
        try:
            about = self._scheduler.ask_about(worker)
        except UsageError:
            raise
        except BkctlError:
            self._warn(
                f"{store.label}: its host does not answer; continuing without this host. "
                "Check it before the next run"
            )
            return
        agent = RemoteAgent(self._scheduler, worker, about, store, lambda: False)
        self._agents.append(agent)
        try:
            agent.ask(WorkerStore.open_none, work_dir, self._is_low_priority)
        except WorkerDiedError as e:
            self._agents.remove(agent)
            self._warn(f"{e}; continuing without this host. Check it before the next run")

    def close(self) -> None:
        """Stop the agents with their running jobs, and wait until their files are removed."""
        agents, self._agents = self._agents, []
        self._queue = JobQueue()
        self._sent.abandon()
        close_agents(self._scheduler, agents)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The names of the hosts that take part."""
        return tuple(dict.fromkeys(agent.store.host or agent.host for agent in self._agents))

    @property
    def agents(self) -> int:
        """The number of remote agent processes in the pool, each with its own work directory."""
        return len(self._agents)

    def host_of(self, worker: int) -> str:
        """Return the name of the host on which an event's worker process runs."""
        return self._host_names[worker]

    # Choosing the hosts.

    def keep_readers(self, spec: StorageSpec, names: Sequence[str]) -> str:
        """Remove from the pool the hosts that cannot read the storage `spec` directly.

        A host stays if it sees the same objects `names` there as this machine does, and then opens
        that storage itself. Directories that were not checked this way are relayed by this machine.
        Return "", or the reason if no host is left.
        """
        self._readable.add(spec)
        return self.keep(_check_storage, _StorageCheck(spec, _fingerprints(spec, names)))

    def is_reader(self, worker: DaskWorker, spec: StorageSpec) -> bool:
        """Return whether `keep_readers` has shown that a worker's host can open a storage."""
        addresses = (agent.worker.address for agent in self._agents)
        return spec in self._readable and worker.address in addresses

    def keep(self, check: Callable[[Any], None], argument: Any) -> str:
        """Call `check(argument)` on every host, and drop the hosts where it raises BkctlError.

        `check` must be picklable, and `argument` is a struct, as in a `StoreJob`. Return "", or the
        reason if no host passes; the pool is then closed. No job may be running.
        """
        jobs = {agent: StoreJob(0, "", _Check(check), argument) for agent in self._agents}
        for agent, job in jobs.items():
            self._send(job, agent)
        answers, until = dict[int, str](), time.monotonic() + CHECK_SECONDS
        while self._sent and time.monotonic() < until:
            for event in self._receive(_STEP_SECONDS):
                if isinstance(event, Emitted):
                    answers[id(event.job)] = event.event
                elif isinstance(event, JobLost):
                    answers[id(event.job)] = event.reason
        silent = f"no answer within {CHECK_SECONDS:.0f} s"
        problems = {agent: answers.get(id(jobs[agent]), silent) for agent in self._agents}
        failed = {agent: f"{agent.prefix}{why}" for agent, why in problems.items() if why}
        self._sent.abandon()
        self._agents = [agent for agent in self._agents if agent not in failed]
        close_agents(self._scheduler, list(failed))
        if not self._agents:
            return next(iter(failed.values()), "all hosts were lost")
        for message in failed.values():
            self._warn(f"{message}; continuing without this host. Check it before the next run")
        return ""

    # The Workers interface.

    @property
    def busy(self) -> bool:
        return bool(self._sent or self._queue)

    @property
    def free(self) -> int:
        return max(0, self.jobs_in(0) - len(self._sent) - len(self._queue))

    @property
    def has_room(self) -> bool:
        """Whether the job queue is short enough for the caller to submit more jobs.

        Several jobs per worker are queued, so that each host can pick the jobs that prefer it.
        """
        return len(self._queue) < self.jobs_in(0) * _QUEUED_PER_WORKER

    def share_file(self, path: Path) -> None:
        """Send a copy of the file to the hosts, in place of any earlier shared file."""
        content = path.read_bytes()

        def send(agent: RemoteAgent) -> None:
            # The job that is sent next reports the loss, and is repeated elsewhere.
            with contextlib.suppress(WorkerDiedError):
                agent.ask(WorkerStore.receive_file, path, content)

        map_concurrently(send, self._agents)

    def jobs_in(self, store_index: int) -> int:
        return max(1, sum(agent.slots for agent in self._agents))

    def room_in(self, store_index: int) -> int:
        return self.free

    def staff(self, parts: int) -> int:
        return max(1, min(self.jobs_in(0), parts))

    def submit(self, job: RangeJob | StoreJob, near: Collection[str] = ()) -> None:
        """Queue a job for `wait` to start, if possible on the host of one of the stores `near`.

        `near` has store addresses as PD reports them. A `StoreJob` reads no store here, so its
        `store_index` is 0 and its `place` is "".
        """
        self._queue.add(job, near)

    def cancel(self) -> None:
        self._stopped_at, self._queue = time.monotonic(), JobQueue()
        for agent in self._agents:
            run_in_daemon_thread(agent.cancel)

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        """Wait up to `timeout` seconds for events; raise WorkerDiedError if all hosts are lost."""
        events: list[PoolEvent] = []
        until = None if timeout is None else time.monotonic() + timeout
        while True:
            self._dispatch()
            left = _STEP_SECONDS if until is None else until - time.monotonic()
            for event in self._receive(max(0.0, min(_STEP_SECONDS, left))):
                self._pass_on(event, events)
            if self._stopped_at is None:
                self._require_hosts()
            elif time.monotonic() - self._stopped_at > _STOPPING_SECONDS:
                self._sent.abandon()
            if events or not self.busy or (until is not None and time.monotonic() >= until):
                return events

    # Running.

    def _dispatch(self) -> None:
        """Give each free worker a job that prefers its host, and the remaining workers any job."""
        for is_near in (True, False):
            free = sorted(self._agents, key=self._sent.running_on)
            while self._queue and free:
                free = [agent for agent in free if self._give_job(agent, is_near=is_near)]

    def _give_job(self, agent: RemoteAgent, *, is_near: bool) -> bool:
        if self._sent.running_on(agent) >= agent.slots:
            return False
        job = self._queue.take_near(agent.store.address) if is_near else self._queue.take_oldest()
        if job is not None:
            self._send(job, agent)
        return job is not None

    def _send(self, job: RangeJob | StoreJob, agent: RemoteAgent) -> None:
        self._sent.send(job, agent, adapted(job, agent, self._opened_by, self.agents))

    def _opened_by(
        self, agent: RemoteAgent, spec: StorageSpec, staging: Path | None
    ) -> StorageSpec:
        own = self._storage_for(agent, spec, staging)
        is_direct = staging is None and spec in self._readable
        direct = replace(spec, overlay_holder=own.overlay_holder, overlay_source=own.overlay_source)
        return direct if is_direct else own

    def _receive(self, seconds: float) -> list[PoolEvent]:
        if self._scheduler.is_lost:
            raise WorkerDiedError("the connection to the hosts' workers broke", remedy="try again")
        events: list[PoolEvent] = []

        def lose(agent: RemoteAgent, why: str) -> None:
            self._agents.remove(agent)
            self._sent.lose(agent, why, events)
            self._warn(
                f"{agent.prefix}{why}; continuing without this host. Check it before the next run"
            )

        self._sent.receive(seconds, events, lose)
        present = self._scheduler.present
        for agent in [each for each in self._agents if each.worker.address not in present]:
            lose(agent, "the connection to its host was lost")
        return events

    def _pass_on(self, event: PoolEvent, events: list[PoolEvent]) -> None:
        """Append an event to `events`, unless it belongs to a `StoreJob` that has not ended."""
        if not isinstance(event.job, StoreJob):
            events.append(event)
            return
        if isinstance(event, Emitted):
            self._messages.setdefault(id(event.job), []).append(event)
            return
        messages = self._messages.pop(id(event.job), [])
        if isinstance(event, JobLost) and event.again is Again.ALL:
            self.lost_jobs += 1
            messages.clear()
        events += (*messages, event)

    def _require_hosts(self) -> None:
        if not self._agents:
            raise WorkerDiedError("the workers of all hosts were lost", remedy="check the hosts")


class _Check(Struct, frozen=True):
    """A job that calls the function `check` on a host, and emits its error message or ""."""

    check: Callable[[Any], None]

    def __call__(self, job: Any, emit: Callable[[Any], None], _: Callable[[], bool]) -> None:
        try:
            with heartbeat.waiting():
                self.check(job)
        except BkctlError as e:
            emit(str(e))
        else:
            emit("")


class _StorageCheck(Struct, frozen=True):
    storage: StorageSpec
    expected: Mapping[str, bytes]


def _check_storage(check: _StorageCheck) -> None:
    found = _fingerprints(check.storage, list(check.expected))
    for name, expected in check.expected.items():
        if found[name] != expected:
            problem = "is a different file" if found[name] else "does not exist"
            raise BkctlError(f"{check.storage}: {name} {problem} on this host")


def _fingerprints(spec: StorageSpec, names: Sequence[str]) -> dict[str, bytes]:
    """Return a digest of each object's size and last bytes, or b"" if it does not exist."""
    if spec.overlay_source is not None:
        with open_storage(spec.overlay_source) as source:
            source.list_folders()  # A host must reach it too.
    with open_storage(spec) as storage:
        digests = map_concurrently(partial(_fingerprint, spec, storage), names)
    return dict(zip(names, digests, strict=True))


def _fingerprint(spec: StorageSpec, storage: Storage, name: str) -> bytes:
    if storage.stat(name) is None:
        return b""
    changed_ns = 0
    if spec.scheme == "local":
        # A host may have a copy of the directory, which can be incomplete or differ in its damage.
        # Copying cannot preserve a file's ctime. A file of the overlay is not in the directory.
        with contextlib.suppress(OSError):
            changed_ns = Path(spec.path, name).stat().st_ctime_ns
    with storage.open(name) as reader:
        tail = reader.read_at(max(0, reader.size - _TAIL), _TAIL)
        return hashlib.sha256(b"%d %d %b" % (reader.size, changed_ns, tail)).digest()
