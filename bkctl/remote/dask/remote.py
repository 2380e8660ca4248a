"""Access a store on another machine from the coordinator, through that machine's agent."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Concatenate

from msgspec.structs import replace

from bkctl.errors import CancelledError, ReaderLostError, WorkerDiedError
from bkctl.mvcc.scan.lock_watch import LockNews, LockQuery
from bkctl.process.bugs import WorkerBugError
from bkctl.process.files.access import lets_group_read
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.raft_log.excerpt import Excerpt, LogEnd
from bkctl.raft.replica_choice import Choice
from bkctl.remote.dask import bridge
from bkctl.remote.dask.cluster_file import ClusterStore
from bkctl.remote.dask.messages import Parcel, Question, Refused
from bkctl.remote.dask.scheduler import DaskWorker, Scheduler, WorkerLostError
from bkctl.remote.dask.statuses import StatusPool
from bkctl.remote.dask.store import RemoteStoreFacts, WorkerStore
from bkctl.source.dispatch.executor import NotTheStoreError, StoreJob
from bkctl.source.worker.messages import RangeJob
from bkctl.store.datadir.column_families import require_families
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.space_guard import Needs, ReleaseCause

_CLOSING_SECONDS = 30.0

Pairs = list[tuple[bytes, bytes]]


class RemoteAgent:
    """A handle on an agent: the bkctl process that reads a TiKV store on another machine.

    - `prefix`: the start of a message about the store.
    - `writer`: a number that makes the names of this agent's backup files unique.
    - `first_worker`: the index of its first worker process among the processes of all agents.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        worker: DaskWorker,
        about: bridge.About,
        store: ClusterStore,
        is_cancelled: Callable[[], bool],
    ) -> None:
        """Start an agent for `store` on a Dask worker, without waiting for it.

        If the agent fails to start, the first call of `ask` raises the error.
        """
        self.worker, self.store, self.host = worker, store, about.host
        self.prefix = f"{store.name or f'{store.label} on {self.host}'}: "
        scheduler.host_names[worker.address] = about.host
        self.slots = worker.slots[store.id]
        self.writer = self.first_worker = 0
        self._scheduler, self.is_cancelled = scheduler, is_cancelled
        self._lease = scheduler.submit(
            worker.address, None, bridge.open_agent, about.worker_id, self.slots, lets_group_read()
        )
        self.place = str(self._lease.key)

    def ask[**P, T](
        self, method: Callable[Concatenate[WorkerStore, P], T], *args: P.args, **_: P.kwargs
    ) -> T:
        """Call a method of the store that is open on the other machine, and return its result.

        An error of the remote call is raised here. Raise WorkerLostError if the Dask worker is
        lost, and ReaderLostError if only the agent has died.
        """
        address, question = self.worker.address, Parcel(Question(method, args))
        future = self._scheduler.submit(address, None, bridge.ask, self._lease, question)
        try:
            answer: Any = self._scheduler.result(future, address, self.is_cancelled).open()
        except WorkerLostError:
            if not self.store.name:
                raise
            # The address of a temporary worker is a tunnel's port, which tells the user nothing.
            raise WorkerLostError(
                f"{self.store.name}: the connection to its host was lost"
            ) from None
        if isinstance(answer, WorkerBugError):
            raise answer.on_host(self.prefix)
        if isinstance(answer, Refused):
            error = answer.as_error(self.prefix)
            raise ReaderLostError(str(error)) if isinstance(error, WorkerDiedError) else error
        found: T = answer
        return found

    def run(self, job: RangeJob | StoreJob, topic: str, token: int) -> Any:
        """Send a batch of key ranges to the remote machine to back up, and return its Dask future.

        Progress events are published under the Dask `topic`, tagged with `token` to identify the
        batch.
        """
        return self._scheduler.submit(
            self.worker.address,
            self.store.id,
            bridge.run_job,
            self._lease,
            topic,
            token,
            Parcel(job),
        )

    def cancel(self) -> None:
        """Ask the agent to stop its running jobs, if it is reachable."""
        self._scheduler.run([self.worker.address], bridge.cancel, self.place)

    def release(self) -> None:
        """Let Dask stop the remote agent, which is not contacted because it may be gone."""
        self._lease.release()


def close_agents(scheduler: Scheduler, agents: Sequence[RemoteAgent]) -> None:
    """Stop the processes that read TiKV stores on other machines, and wait for them to exit.

    A process that is unreachable exits later, when Dask drops the handle that keeps it alive.
    """
    if agents and not scheduler.is_lost:
        places = [agent.place for agent in agents]
        addresses = sorted({agent.worker.address for agent in agents})
        scheduler.run(addresses, bridge.close, places, seconds=_CLOSING_SECONDS)
    for agent in agents:
        agent.release()


class RemoteSource:
    """A proxy for a TiKV store on another machine, which forwards each call to the store's agent.

    It is used to plan the backup, select replicas and look up transaction status. `has_log` is true
    if the store has a Raft log. The other attributes are set by `finish`.
    """

    _is_lost = False
    _sent_spans: Sequence[tuple[bytes, bytes]] = ()

    def __init__(
        self, agent: RemoteAgent, options: SourceOptions, pool: StatusPool, alone_because: str = ""
    ) -> None:
        """Ask the remote agent to snapshot the store, and raise its error if that fails.

        `alone_because` is the reason, if any, to open a damaged store without its Raft log. The
        store is then ready to be read, without a call of `finish`.
        """
        self.agent, self.place, self._pool = agent, agent.place, pool
        prover, options = options.prover, for_agent(options)
        if prover is not None:
            sent = options
            options = prover.prepare(
                sent, lambda call: agent.ask(WorkerStore.call, call, sent), agent.is_cancelled
            )
        self._decided: list[Mapping[int, int]] = []
        self._read: tuple[StoreIdent, tuple[ReplicaStatus, ...]] | None = None
        self.is_finished, self.has_log = bool(alone_because), False
        if alone_because:
            why = alone_because.removeprefix(agent.prefix)
            self._take(agent.ask(WorkerStore.open_alone, options, agent.place, why))
        else:
            self.has_log = agent.ask(WorkerStore.open, options, agent.place)

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        """Return the store's identity and its latest replica statuses; may be called again."""
        if self._read is None:
            ident, parcels = self.agent.ask(WorkerStore.read)
            self._read = ident, self._pool.unpack(parcels)
        return self._read

    def apply(self, decided: Mapping[int, int] | None = None) -> tuple[ReplicaStatus, ...]:
        """Apply the remote store's Raft log to its snapshot, and return the status of each replica.

        `decided` lists the Regions whose entire log is known to be committed, as a map from Region
        ID to conf_ver. It is remembered, so that other snapshots of the same store can apply the
        same entries.
        """
        self._decided.append(dict(decided or {}))
        parcels = self.agent.ask(WorkerStore.apply, self._decided[-1])
        ident, earlier = self.read()
        self._read = ident, self._pool.unpack(parcels, earlier)
        return self._read[1]

    def log_ends(self) -> tuple[int, dict[int, LogEnd]]:
        self.is_finished = True  # Its entries will depend on the stores of this selection.
        return self.agent.ask(WorkerStore.log_ends)

    def lend(
        self, keep_from: Mapping[int, int], wanted: Mapping[int, LogEnd]
    ) -> Iterator[list[Excerpt]]:
        self.agent.ask(WorkerStore.begin_loan, keep_from, wanted)
        while excerpts := self.agent.ask(WorkerStore.lend):
            yield excerpts

    def borrow(self, lender: str, excerpts: list[Excerpt]) -> None:
        self._read = None  # The next read takes the entries into the log.
        self.agent.ask(WorkerStore.borrow, lender, excerpts)

    def is_running(self) -> bool:
        """Ask the remote agent whether the store's TiKV is running; this works before `finish`."""
        return self.agent.ask(WorkerStore.is_live)

    def finish(self) -> None:
        """Finish opening the store, and fetch its properties.

        Raise SourceError if its store ID is unexpected.
        """
        earlier = self._read[1] if self._read else ()
        self.is_finished, self._read = True, None
        self._take(self.agent.ask(WorkerStore.finish), earlier)

    def _take(self, facts: RemoteStoreFacts, earlier: Sequence[ReplicaStatus] = ()) -> None:
        self._facts, store = replace(facts, replica_statuses=[]), self.agent.store
        # A store without a Raft log may have lost the record of its ID too.
        is_unknown = facts.is_log_ignored and not facts.ident.store_id
        if not (store.name or is_unknown) and facts.ident.store_id != store.id:
            raise NotTheStoreError(
                f"store {store.id} on {self.agent.host}: the directory holds the wrong "
                f"store: {facts.path} is store {facts.ident.store_id}; correct the path in the "
                "--cluster file"
            )
        self.path = Path(f"{store.host or self.agent.host}:{facts.path}")
        self.ident = facts.ident
        self.replica_statuses = self._pool.unpack(facts.replica_statuses, earlier)
        self.db_dir, self.blob_files = facts.db_dir, facts.blob_files
        self.is_live, self.is_encrypted = facts.is_live, facts.is_encrypted
        self.is_ttl_known, self.is_log_ignored = facts.is_ttl_known, facts.is_log_ignored
        self.written_at, self.flashbacks = facts.written_at, facts.flashbacks
        self.lineage = facts.lineage
        self.warnings = tuple(self.agent.prefix + each for each in facts.warnings)

    def follow(self, other: RemoteSource) -> None:
        """Bring this snapshot to the same Raft state as `other`, a snapshot of the same store.

        The same Raft log entries are applied, and the store is then ready to be read.
        """
        if self.has_log and other.has_log:
            self.read()
            for decided in other._decided:
                self.apply(decided)
        self.finish()

    def run_on_host[T](self, function: Callable[..., T], *args: object) -> T:
        result: T = self.agent.ask(WorkerStore.run_on_host, function, *args)
        return result

    def live_files(self) -> tuple[LiveFile, ...]:
        return self._facts.live_files

    def has_region_records(self) -> bool:
        return self._facts.has_regions

    def require(self, *families: str) -> None:
        require_families(self.path, self._facts.families, families)

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        yield from self.agent.ask(WorkerStore.region_records)

    def records(self, family: str, lower: bytes, upper: bytes) -> Pairs:
        return self.agent.ask(WorkerStore.records, family, lower, upper)

    def get(self, family: str, key: bytes) -> bytes | None:
        found = self.records(family, key, key + b"\0")
        return found[0][1] if found else None

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> _FetchedRecords:
        return _FetchedRecords(self.records(family, lower, upper))

    def held_back_bytes(self) -> int:
        """Return the size of the deleted files that the agent keeps open; 0 if it cannot answer."""
        try:
            return self.run_on_host(Source.held_back_bytes)
        except (WorkerDiedError, CancelledError):
            # The run's outcome is already decided, and must still be reported.
            return 0

    def keep_only(self, needs: Needs) -> ReleaseCause | None:
        """Tell the remote snapshot which keys are still needed, so that it can close other files.

        Return the reason if low disk space made it give up all files. Return None otherwise, and
        also if TiKV is stopped or the remote agent is lost.
        """
        if not self.is_live or self._is_lost:
            return None
        try:
            change, self._sent_spans = needs.toggled(self._sent_spans), needs.spans
            return self.run_on_host(Source.change_needs, change)
        except (WorkerDiedError, CancelledError):
            # The executor reports that, and a lost agent holds no files.
            self._is_lost = True
            return None

    def without(self, files: Iterable[LiveFile]) -> Path:
        return self.run_on_host(Source.without, tuple(files))

    def blocking_locks(
        self, spans: Sequence[tuple[bytes, bytes]], end_ts: int
    ) -> list[tuple[Pairs, str]]:
        return self.agent.ask(WorkerStore.blocking_locks, spans, end_ts)

    def rest(self) -> None:
        """Do nothing: the remote process releases the store's idle resources itself."""

    def close(self) -> None:
        """Do nothing: `close_agents` stops the remote processes of all stores together."""


class RemoteLockWatch:
    """A watcher that detects when transaction locks are released in a store on another machine."""

    def __init__(self, agent: RemoteAgent) -> None:
        self._agent: RemoteAgent | None = agent
        self._is_started = False

    def look(self, query: LockQuery) -> LockNews:
        """Return whether the store has changed since the last call, and which locks were released.

        If the remote agent is lost, the store is reported as changed in an unknown way.
        """
        if self._agent is None:
            return LockNews()
        try:
            if not self._is_started:
                self._agent.ask(WorkerStore.watch_locks)
                self._is_started = True
            return self._agent.ask(WorkerStore.look_at_locks, query)
        except (WorkerDiedError, CancelledError):
            self._agent = None
            return LockNews()

    def close(self) -> None:
        """Do nothing: the agent ends its watch when its store is closed."""


class _FetchedRecords:
    """A cursor that returns, in batches, key-value pairs already fetched from a remote store."""

    def __init__(self, records: Pairs) -> None:
        self._records = iter(records)

    def take(self, count: int) -> Pairs:
        return list(islice(self._records, count))


def difference(own: RemoteSource, first: RemoteSource, chosen: Iterable[Choice]) -> str:
    """Explain why two snapshots of a store may hold different data; return "" if they match.

    A backup is planned from the snapshot `first`. Another Dask worker may help with that backup
    only if its snapshot, `own`, matches. Snapshots match if they are of the same store, the store
    has a Raft log, and each `chosen` Region has the same Raft state in both.
    """
    if own.ident != first.ident:
        return f"the directory holds store {own.ident.store_id} of cluster {own.ident.cluster_id}"
    if not first.has_log:
        return (
            "without a Raft log, it cannot be verified that the store is unchanged since the "
            "backup started"
        )
    own_statuses = {each.region_id: each for each in own.replica_statuses}
    for choice in chosen:
        assert choice.best is not None
        found = own_statuses.get(choice.region_id)
        if found is None or _replica_position(found) != _replica_position(
            choice.best.replica_status
        ):
            moved = (
                "the store is running, and has changed since the backup started"
                if own.is_live
                else "this copy differs from the one that the backup started with"
            )
            return f"{moved} (region {choice.region_id} is at a different Raft log position)"
    return ""


def _replica_position(status: ReplicaStatus) -> tuple[object, ...]:
    return (
        *(status.state, status.version, status.conf_ver, status.start_key, status.end_key),
        *(status.last_term, status.last_index, status.applied_to, status.trouble),
    )


def for_agent(options: SourceOptions) -> SourceOptions:
    """Return a picklable copy of a store's `options`, to send to the store's machine.

    Warnings about the encryption key files on that machine are discarded.
    """
    return replace(options, warn=_ignore_warning, prover=None)


def _ignore_warning(message: str) -> None:
    """Ignore a warning; unlike a lambda, this function can be pickled."""
