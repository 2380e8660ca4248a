"""Run a backup on several machines through Dask, reading each range where its store is.

Dask workers declare the stores they can read as resources: `dask worker tcp://… --resources
"store-4=2"`. For each store, one worker starts an agent, which snapshots the store and takes part
in replica selection. Other workers with that resource, including replacements for lost workers,
take their own snapshot and apply the same decisions. All must reach the same state.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from bkctl.errors import ReaderLostError, SourceError, WorkerDiedError
from bkctl.keys import KeyRange
from bkctl.process.bugs import WorkerBugError
from bkctl.process.workers.pool import Again, JobLost, PoolEvent
from bkctl.raft.histories import OldDisk
from bkctl.raft.open_store import OpenStore
from bkctl.raft.salvaged_stores import LeftOut, salvage_stores
from bkctl.raft.stores import Stores
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import group_by_store
from bkctl.remote.dask.cluster_file import ClusterStore
from bkctl.remote.dask.locks import Decisions, decide_locks
from bkctl.remote.dask.open_stores import (
    Readers,
    RemoteOpener,
    RemoteStores,
    StoreFailedError,
    how_to_start,
    open_source,
)
from bkctl.remote.dask.remote import RemoteAgent, RemoteLockWatch, RemoteSource
from bkctl.remote.dask.salvage import RemoteSalvagedStores, RemoteSalvager
from bkctl.remote.dask.scheduler import DaskWorker, Scheduler, WorkerLostError, run_in_daemon_thread
from bkctl.remote.dask.sent_jobs import SentJobs, adapted
from bkctl.remote.dask.store import WorkerStore
from bkctl.source.dispatch.executor import StoreJob
from bkctl.source.worker.messages import RangeJob, ScanTask
from bkctl.storage.url import RELAY, StorageSpec
from bkctl.store.open_store import SourceOptions

GRACE_SECONDS = 30.0
"""How long to wait for a Dask worker when a store has none."""

_ATTEMPTS = 3
_STOPPING_SECONDS = 15.0
_STEP_SECONDS = 0.5
_OR_EXCLUDE = "to go on without this store, which may be intact, use --exclude-host"


class DaskExecutor:
    """An executor that runs backup jobs on the stores' own machines, through Dask workers.

    All methods must be called from one thread.
    """

    reaches_local_files = False
    _can_leave_out = False

    def __init__(
        self, scheduler: Scheduler, stores: Sequence[ClusterStore], *, grace: float = GRACE_SECONDS
    ) -> None:
        """Create an executor that backs up `stores` through the workers of a Dask scheduler.

        If no Dask worker can read a store, the executor waits up to `grace` seconds for one to
        join.
        """
        self._scheduler, self._stores, self._grace = scheduler, stores, grace
        self._snapshots: list[RemoteStores] = []
        # The stores that exist but could not be opened. Salvage mode tries them again.
        self._unopened: dict[int, StoreFailedError] = {}
        self._added_files: dict[Path, bytes] = {}
        self._shared_files: dict[Path, bytes] = {}
        self._sent = SentJobs(scheduler)
        self._stopped_at: float | None = None
        self._rate_share = 1

    @property
    def _readers(self) -> Sequence[Readers]:
        """For each store, the remote processes that read its newest open snapshot."""
        self._forget_closed_snapshots()
        return self._snapshots[-1].readers if self._snapshots else ()

    def _forget_closed_snapshots(self) -> None:
        """Free their replica statuses, which fill much of the memory for a large cluster."""
        self._snapshots = [each for each in self._snapshots if not each.readers[0].is_over]

    def _decided_in(self, ranges: Iterable[BackupRange]) -> Decisions | None:
        """Return the outcomes of the transactions that hold locks in the key `ranges`.

        Return None if the locks in the newest store snapshots have not been resolved.
        """
        decisions = self._snapshots[-1].decisions if self._readers else None
        return None if decisions is None else decisions.within(ranges)

    # The Executor interface.

    def share_file(self, path: Path) -> None:
        """Send a copy of the file to the stores' machines, in place of any earlier shared file."""
        self._shared_files = {path: path.read_bytes()}
        self._send_to_all(path, self._shared_files[path])

    def add_file(self, stores: Stores, name: str, content: Iterable[bytes]) -> Path:
        """Send `content` to the stores' machines, and return a path by which jobs can refer to it.

        No local file is created at that path.
        """
        path = Path(f"{name}-{len(self._added_files)}")
        self._added_files[path] = b"".join(content)
        self._send_to_all(path, self._added_files[path])
        return path

    def _send_to_all(self, path: Path, content: bytes) -> None:
        for own in self._readers:
            for agent in own.agents:
                self._send_file(agent, path, content)

    @staticmethod
    def _send_file(agent: RemoteAgent, path: Path, content: bytes) -> None:
        # The job that is sent next reports the loss, and is repeated elsewhere.
        with contextlib.suppress(ReaderLostError):
            agent.ask(WorkerStore.receive_file, path, content)

    @property
    def busy(self) -> bool:
        return bool(self._sent) or any(own.waiting for own in self._readers)

    @property
    def free(self) -> int:
        return sum(self.room_in(store_index) for store_index in range(len(self._readers)))

    def jobs_in(self, store_index: int) -> int:
        return max(1, self._readers[store_index].slots)

    def room_in(self, store_index: int) -> int:
        own = self._readers[store_index]
        slots = max(1, sum(agent.slots for agent in own.agents))
        taken = sum(map(self._sent.running_on, own.agents))
        return max(0, slots - taken - len(own.waiting))

    def staff(self, parts: int) -> int:
        """Start store-reading processes on further Dask workers, in the background.

        Return how many backup jobs can run at once, at most `parts`, the number of key ranges.
        """
        for own in self._readers:
            if not own.first.is_live:
                self._start_extra_agents(own)
        self._rate_share = max(1, sum(len(own.agents) + len(own.joining) for own in self._readers))
        return max(1, min(sum(own.slots for own in self._readers), parts))

    def submit(self, job: RangeJob | StoreJob) -> None:
        own = self._readers[
            job.store_index if isinstance(job, StoreJob) else job.ranges[0][1].store_index
        ]
        own.waiting.append(job)
        self._dispatch(own)

    def cancel(self) -> None:
        """Ask all remote processes to stop their jobs, and abandon jobs that take too long."""
        self._stopped_at = time.monotonic()
        for own in self._readers:
            own.waiting.clear()
            for agent in own.agents:
                run_in_daemon_thread(agent.cancel)

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        """Wait up to `timeout` seconds for events, and return them.

        Raise WorkerDiedError if the Dask scheduler is lost.
        """
        events: list[PoolEvent] = []
        until = None if timeout is None else time.monotonic() + timeout
        while True:
            self._update_workers(events)
            busy = filter(self._sent.running_on, (e for own in self._readers for e in own.agents))
            self._scheduler.report_waiting(agent.worker.address for agent in busy)
            left = _STEP_SECONDS if until is None else until - time.monotonic()
            pause = 0.0 if events else max(0.0, min(_STEP_SECONDS, left))
            self._sent.receive(pause, events, partial(self._lose_agent, events=events))
            for own in self._readers:
                self._dispatch(own)
            if events or not self.busy or (until is not None and time.monotonic() >= until):
                return events

    def readers_of(self, storage: StorageSpec) -> list[int]:
        return [
            store_index
            for store_index, own in enumerate(self._readers)
            if own.agents
            and all(self._storage_for(each, storage, None).scheme != RELAY for each in own.agents)
        ]

    def abandon(self) -> None:
        for own in self._readers:
            own.waiting.clear()
        self._sent.abandon()

    def dismiss(self) -> None:
        """Do nothing: the remote backup processes exit when their stores are closed."""

    def route_locks(
        self,
        task: ScanTask,
        ranges: Sequence[BackupRange],
        stores: Stores,
        routes: Sequence[BackupRange] | None,
    ) -> ScanTask:
        """Determine the outcome of the transaction locks in the key `ranges`, before the scan.

        The coordinator does this, because no single machine can read all stores. `task` is returned
        unchanged.
        """
        sources = [own.first for own in self._readers]
        self._snapshots[-1].decisions = decide_locks(sources, ranges, task.end_ts, routes)
        return task

    def find_undecided_keys(
        self, task: ScanTask, ranges: Sequence[BackupRange], is_cancelled: Callable[[], bool]
    ) -> list[KeyRange]:
        found: list[KeyRange] = []
        readers = self._readers
        for own, locked in zip(readers, group_by_store(ranges, len(readers)), strict=True):
            if locked:
                job = RangeJob(task, tuple(enumerate(locked)), self._decided_in(locked) or ())
                found += own.first.agent.ask(WorkerStore.undecided_keys, job)
        return found

    def open_stores(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool],
        *,
        selects_replicas: bool,
        allow_minority: bool,
        old: Sequence[OldDisk] = (),
    ) -> Stores:
        """Open the stores on their Dask workers, retrying if a worker is lost.

        Raise UsageError if a store has no worker, or a worker runs another bkctl version. Outside
        salvage mode, raise the error of a damaged store unless the others are enough without it.
        """
        self._forget_closed_snapshots()
        attempts_left, known = _ATTEMPTS, set(self._unopened)
        unread: dict[int, StoreFailedError] = {} if options[0].salvages else self._unopened
        opener = RemoteOpener(self._scheduler, self._grace, is_cancelled)
        with contextlib.closing(opener):
            while True:
                attempts_left -= 1
                try:
                    stores = self._open(opener, options[0], unread, old, allow_minority)
                    break
                except StoreFailedError as e:
                    if isinstance(e.cause, WorkerLostError) and attempts_left:
                        continue  # retry with the remaining workers
                    is_last = len(self._stores) - len(unread) - len(old) == 1
                    if is_cancelled() or is_last or not self._can_leave_out:
                        raise e.cause from None
                    attempts_left = _ATTEMPTS
                    if e.is_absent:
                        self._stores = [store for store in self._stores if store is not e.store]
                        self._report_left_out(e)
                    else:
                        unread[e.store.id] = e
        if isinstance(stores, RemoteSalvagedStores):
            self._use(stores.remote)
            return stores
        assert isinstance(stores, RemoteStores)
        damaged = next((each for each in unread.values() if each.is_damage), None)
        stores.proof = None if options[0].prover is None else options[0].prover.proof
        if damaged is not None and not (stores.has_current_replicas or stores.needs_raft_logs):
            stores.close()
            raise damaged.cause
        for number in sorted(unread.keys() - known):
            self._report_left_out(unread[number])
        return self._use(stores)

    def _open(
        self,
        opener: RemoteOpener,
        options: SourceOptions,
        unread: dict[int, StoreFailedError],
        old: Sequence[OldDisk],
        allow_minority: bool,
    ) -> Stores:
        stores = [
            store
            for store in self._stores
            if store.id not in unread and not any(store.is_disk(each.disk) for each in old)
        ]
        if not options.salvages:
            return opener.open(stores, options, allow_minority=allow_minority, is_several=bool(old))
        intact = [
            LeftOut(e.store.location, f"{e}; {_OR_EXCLUDE}", is_denied=True)
            for e in unread.values()
        ]
        salvager = RemoteSalvager(opener, stores, options, allow_minority=allow_minority)
        try:
            return salvage_stores(salvager, intact)
        except BaseException:
            salvager.close()
            raise

    def reopen_stores(
        self, earlier: Sequence[OpenStore], options: SourceOptions, is_cancelled: Callable[[], bool]
    ) -> Stores:
        """Take new snapshots of the stores `earlier`; raise SourceError if that fails."""
        wanted = [source.agent.store for source in earlier if isinstance(source, RemoteSource)]
        if any(store not in self._stores or store.id in self._unopened for store in wanted):
            raise SourceError(
                "cannot read a store again, because it was left out of the backup after a "
                "failure; check its host, and run the command again"
            )
        with contextlib.closing(RemoteOpener(self._scheduler, self._grace, is_cancelled)) as opener:
            try:
                return self._use(opener.open(wanted, options, allow_minority=False))
            except StoreFailedError as e:
                raise SourceError(str(e.cause)) from None

    def watch_locks(self, source: OpenStore) -> RemoteLockWatch:
        assert isinstance(source, RemoteSource)
        return RemoteLockWatch(source.agent)

    def _use(self, stores: RemoteStores) -> Stores:
        self._snapshots.append(stores)
        for own in stores.readers:
            self._register_agent(own, own.first.agent)
        return stores

    def _report_left_out(self, failed: StoreFailedError) -> None:
        """Warn that the run continues without a store that could not be opened.

        This does nothing here. A subclass whose `_can_leave_out` allows skipping stores overrides
        it.
        """

    def _storage_for(
        self, agent: RemoteAgent, spec: StorageSpec, staging: Path | None
    ) -> StorageSpec:
        """Return the settings with which the remote process `agent` opens the storage `spec`.

        `staging` is the directory for unfinished files, or None if the job stages no files.
        """
        return spec

    # Running.

    def _dispatch(self, own: Readers) -> None:
        while own.waiting and self._stopped_at is None:
            running = self._sent.running_on
            free = [agent for agent in own.agents if running(agent) < agent.slots]
            if not free:
                return
            self._send(own.waiting.popleft(), min(free, key=lambda a: running(a) / a.slots))

    def _send(self, job: RangeJob | StoreJob, agent: RemoteAgent) -> None:
        own = adapted(job, agent, self._storage_for, self._rate_share)
        if isinstance(own, RangeJob):
            own = replace(own, decided=self._decided_in(brange for _, brange in own.ranges))
        self._sent.send(job, agent, own)

    # Losing and gaining workers.

    def _update_workers(self, events: list[PoolEvent]) -> None:
        """Handle Dask workers that joined or left; fail the jobs of stores with no worker."""
        if self._scheduler.is_lost:
            raise WorkerDiedError(
                f"the connection to the Dask scheduler {self._scheduler.address} broke; the "
                "backup is not published",
                remedy="Run it again with --resume to keep the finished ranges",
            )
        now, present = time.monotonic(), self._scheduler.present
        if self._stopped_at is not None and now - self._stopped_at > _STOPPING_SECONDS:
            self._sent.abandon()
        for own in self._readers:
            own.tried &= present
            for agent in [each for each in own.agents if each.worker.address not in present]:
                self._lose_agent(agent, f"Dask worker {agent.worker} was lost", events)
            for address in [address for address, joining in own.joining.items() if joining.done()]:
                joining = own.joining.pop(address)
                if isinstance(error := joining.exception(), WorkerBugError):
                    raise error
                if error:
                    own.trouble = str(error)
                else:
                    self._register_agent(own, joining.result())
            if own.without_agent_since is None:
                continue
            if self._stopped_at is None and self.busy:
                self._start_extra_agents(own)
            if not own.joining and now - own.without_agent_since >= self._grace:
                why = self._no_worker_message(own)
                while own.waiting:
                    job = own.waiting.popleft()
                    reopens = self._can_leave_out or not own.can_be_joined
                    events.append(JobLost(0, job, why, Again.NOTHING, is_host_lost=reopens))

    def _no_worker_message(self, own: Readers) -> str:
        todo = how_to_start(self._scheduler.address, own.store.id)
        return (
            f"store {own.store.id}: the Dask worker that read it was lost, and no replacement "
            f"joined within {self._grace:.0f} s; {todo}{own.trouble and f' ({own.trouble})'}"
        )

    def _lose_agent(self, agent: RemoteAgent, why: str, events: list[PoolEvent]) -> None:
        for own in self._readers:
            if agent in own.agents:
                own.agents.remove(agent)
                own.loss_reason = why
                # Its Dask worker may still be running, and can start another agent.
                own.tried.discard(agent.worker.address)
                if not own.agents:
                    own.without_agent_since = time.monotonic()
        self._sent.lose(agent, why, events)

    def _start_extra_agents(self, own: Readers) -> None:
        """Start a process that reads one store on each untried Dask worker with access to it."""
        for worker in self._scheduler.workers if own.can_be_joined else ():
            if own.store.id in worker.slots and worker.address not in own.tried:
                own.tried.add(worker.address)
                own.joining[worker.address] = run_in_daemon_thread(
                    partial(self._start_matching_agent, own, worker)
                )

    def _start_matching_agent(self, own: Readers, worker: DaskWorker) -> RemoteAgent:
        """Start a further process that reads a store on `worker`, and return its handle.

        Its snapshot must have the same data as the snapshot from which the backup was planned. This
        runs in a background thread.
        """

        def is_over() -> bool:
            return own.is_over or self._stopped_at is not None

        source = open_source(self._scheduler, worker, own.store, own.options, is_over, follows=own)
        return source.agent

    def _register_agent(self, own: Readers, agent: RemoteAgent) -> None:
        if agent not in own.agents:
            own.agents.append(agent)
        own.tried.add(agent.worker.address)
        own.without_agent_since = None
        self._sent.number(agent)
        for path, content in (self._shared_files | self._added_files).items():
            self._send_file(agent, path, content)


@contextlib.contextmanager
def dask_executor(address: str, stores: Sequence[ClusterStore]) -> Iterator[DaskExecutor]:
    """Yield an executor connected to the Dask scheduler at `address` (tcp:// or tls://)."""
    with Scheduler(address) as scheduler:
        yield DaskExecutor(scheduler, stores)
