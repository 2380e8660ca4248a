"""Open stores on other machines as one source: start an agent for each, and select replicas."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import partial
from pathlib import Path

from msgspec import Struct, field

from bkctl.errors import (
    AccessError,
    BkctlError,
    CancelledError,
    CorruptionError,
    SourceError,
    StorageError,
    StoreReadError,
    UsageError,
    WorkerDiedError,
)
from bkctl.process.threads import Threads
from bkctl.raft.replica_choice import Choice
from bkctl.raft.spread import spread_over_stores
from bkctl.raft.stores import Stores, combined_store_options, elect_replicas, no_raft_log
from bkctl.remote.dask.cluster_file import ClusterStore
from bkctl.remote.dask.locks import RemoteLockDecisions
from bkctl.remote.dask.remote import RemoteAgent, RemoteSource, close_agents, difference
from bkctl.remote.dask.scheduler import RESOURCE, DaskWorker, Scheduler, WorkerLostError
from bkctl.remote.dask.statuses import StatusPool
from bkctl.remote.dask.store import WorkerStore
from bkctl.source.dispatch.executor import NotTheStoreError, StoreJob
from bkctl.source.worker.messages import RangeJob
from bkctl.store.open_store import SourceOptions

_PAUSE_SECONDS = 0.5
_JOINING_SECONDS = 10.0


class StoreFailedError(Exception):
    """One of the stores cannot be opened; `cause` is the error, which names the store."""

    def __init__(
        self, store: ClusterStore, cause: BkctlError, *, has_no_worker: bool = False
    ) -> None:
        super().__init__(str(cause))
        self.store, self.cause, self.has_no_worker = store, cause, has_no_worker

    @property
    def is_absent(self) -> bool:
        """Whether the store's host is lost, or does not have the store."""
        return self.has_no_worker or isinstance(self.cause, (NotTheStoreError, WorkerLostError))

    @property
    def is_damage(self) -> bool:
        """Whether the store's own files are the cause, so that salvage mode may help."""
        is_unreadable = isinstance(self.cause, (CorruptionError, SourceError, StoreReadError))
        return is_unreadable and not isinstance(self.cause, NotTheStoreError)


class Readers(Struct, eq=False):
    """The state of the remote processes (agents) that read one TiKV store in a Dask backup.

    - `first`: the store as its first agent opened it. The backup plan is based on this
      snapshot.
    - `chosen`: the Regions to read from this store.
    - `waiting`: the backup jobs for which no agent is free.
    - `joining`: the agents that are still starting, by Dask worker address.
    - `is_over`: set to make the starting agents give up.
    - `tried`: the addresses of Dask workers on which no further agent should be started.
    - `without_agent_since`: the monotonic time at which the last agent was lost.
    - `loss_reason`: why the last agent was lost.
    - `trouble`: the reason why no replacement agent could be started.
    """

    store: ClusterStore
    options: SourceOptions
    first: RemoteSource
    slots: int
    chosen: Sequence[Choice] = ()
    agents: list[RemoteAgent] = field(default_factory=list)
    waiting: deque[RangeJob | StoreJob] = field(default_factory=deque)
    joining: dict[str, futures.Future[RemoteAgent]] = field(default_factory=dict)
    tried: set[str] = field(default_factory=set)
    without_agent_since: float | None = None
    loss_reason: str = ""
    trouble: str = ""
    is_over: bool = False

    @property
    def can_be_joined(self) -> bool:
        """Whether more Dask workers can help to read the store, each from its own snapshot.

        They cannot if the first snapshot may include Raft entries from other stores.
        """
        return not (self.options.salvages or self.options.borrows)


class RemoteStores(Stores):
    """TiKV stores that are open on other machines, with the remote processes that read them.

    `decisions` are the outcomes of the transactions whose locks are in these snapshots.
    """

    decisions: RemoteLockDecisions | None = None

    def __init__(
        self,
        scheduler: Scheduler,
        readers: Sequence[Readers],
        choices: dict[int, Choice] | None,
        *,
        allow_minority: bool,
    ) -> None:
        super().__init__([own.first for own in readers], choices, allow_minority=allow_minority)
        self._scheduler, self.readers = scheduler, readers

    @property
    def paths(self) -> list[Path]:
        return [own.store.location for own in self.readers]

    def close(self) -> None:
        """Stop all remote processes that read the stores, even those that are still starting."""
        agents: list[RemoteAgent] = []
        for own in self.readers:
            own.is_over = True
        for own in self.readers:
            arrived, _ = futures.wait(own.joining.values(), _JOINING_SECONDS)
            agents += own.agents
            agents += [each.result() for each in arrived if each.exception() is None]
            own.agents.clear()
            own.joining.clear()
        close_agents(self._scheduler, agents)


class RemoteOpener:
    """Opens stores on their machines, and keeps the healthy ones open if one of them fails.

    Call `close` to release the snapshots that no call of `open` has returned.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        grace: float,
        is_cancelled: Callable[[], bool],
    ) -> None:
        self._scheduler, self._grace, self._is_cancelled = scheduler, grace, is_cancelled
        self._started: dict[int, RemoteSource] = {}
        self._pool = StatusPool()

    def open(
        self,
        stores: Sequence[ClusterStore],
        options: SourceOptions,
        *,
        allow_minority: bool,
        is_several: bool = False,
    ) -> RemoteStores:
        """Open the stores concurrently, and select a replica of each Region.

        Each store is opened on the Dask worker that can run the most jobs for it. Raise
        StoreFailedError if a store cannot be opened, or still has no worker after `grace` seconds.
        The next call then reuses the snapshots of the others. `is_several` means that further
        stores were specified.
        """
        # The options differ only in their paths, which `ClusterStore` supplies.
        is_several |= len(stores) > 1
        options = combined_store_options([options] * (1 + is_several))[0]
        borrows = options.salvages or options.borrows
        workers = _find_workers(self._scheduler, stores, self._grace, self._is_cancelled)
        # A finished snapshot cannot apply the entries that another selection may need.
        for store_id in [n for n, source in self._started.items() if source.is_finished]:
            self._drop(store_id)

        def start(number: int) -> RemoteSource:
            store = stores[number]
            if store.id not in self._started:
                best = max(workers[store.id], key=lambda worker: worker.slots[store.id])
                self._started[store.id] = open_source(
                    self._scheduler, best, store, options, self._is_cancelled, pool=self._pool
                )
            return self._started[store.id]

        def renew(number: int) -> RemoteSource | None:
            if options.salvages or not sources[number].is_running():
                return None
            self._drop(stores[number].id)
            sources[number] = start(number)
            if not sources[number].has_log:
                raise no_raft_log(_named_path(sources[number]))
            return sources[number]

        with Threads(len(stores)) as threads:

            def each[T](ask: Callable[[int], T], numbers: Sequence[int], /) -> list[T]:
                return list(threads.map(lambda n: self._ask(stores[n], partial(ask, n)), numbers))

            sources = each(start, numbers := range(len(stores)))
            if is_several or sources[0].has_log:
                elected = elect_replicas(
                    [source if source.has_log else None for source in sources],
                    list(map(_named_path, sources)),
                    each(lambda n: (stores[n].location, sources[n].is_running()), numbers),
                    each,
                    borrows=borrows and is_several,
                    allow_minority=allow_minority,
                    renew=renew,
                )
                surveys = [source.replica_statuses for source in sources]
                choices = spread_over_stores(elected, surveys, [e.ident.store_id for e in sources])
            else:
                self._ask(stores[0], sources[0].finish)
                choices = None
        readers = []
        for number, store in enumerate(stores):
            source = self._started.pop(store.id)
            usable_workers = (
                [source.agent.worker] if source.is_live or borrows else workers[store.id]
            )
            slots = sum(worker.slots[store.id] for worker in usable_workers)
            chosen = [
                choice
                for choice in (choices or {}).values()
                if choice.best is not None and not choice.unfit and choice.best.number == number
            ]
            readers.append(Readers(store, options, source, slots, chosen, [source.agent]))
        return RemoteStores(self._scheduler, readers, choices, allow_minority=allow_minority)

    def open_alone(self, store: ClusterStore, options: SourceOptions, why: str) -> Readers:
        """Open only the KV RocksDB of a damaged store; raise StoreFailedError if that fails."""
        workers = _find_workers(self._scheduler, [store], self._grace, self._is_cancelled)[store.id]
        best = max(workers, key=lambda worker: worker.slots[store.id])
        start = partial(open_source, self._scheduler, best, store, options, self._is_cancelled)
        source = self._ask(store, partial(start, alone_because=why))
        return Readers(store, options, source, best.slots[store.id], agents=[source.agent])

    def stores_of(self, readers: Sequence[Readers]) -> RemoteStores:
        """Combine separately opened remote stores into one object, which can close them all."""
        return RemoteStores(self._scheduler, readers, None, allow_minority=False)

    def close(self) -> None:
        """Stop the agents whose stores are not in use."""
        close_agents(self._scheduler, [source.agent for source in self._started.values()])
        self._started.clear()

    def _drop(self, store_id: int) -> None:
        if (source := self._started.pop(store_id, None)) is not None:
            close_agents(self._scheduler, [source.agent])

    def _ask[T](self, store: ClusterStore, ask: Callable[[], T]) -> T:
        try:
            return ask()
        except (SourceError, AccessError, CorruptionError, StorageError, WorkerDiedError) as e:
            cause: BkctlError = e
        except (UsageError, CancelledError):
            raise
        except BkctlError as e:  # for example, the host's disk is full or its worker is silent
            cause = e
        self._drop(store.id)
        raise StoreFailedError(store, cause)


def _find_workers(
    scheduler: Scheduler,
    stores: Sequence[ClusterStore],
    grace: float,
    is_cancelled: Callable[[], bool],
) -> dict[int, list[DaskWorker]]:
    """Map each store ID to the Dask workers that can read the store.

    Raise StoreFailedError if a store has no worker after `grace` seconds.
    """
    until = time.monotonic() + grace
    pause = threading.Event()
    while True:
        scheduler.look()
        found = {
            store.id: [worker for worker in scheduler.workers if store.id in worker.slots]
            for store in stores
        }
        missing_store = next((store for store in stores if not found[store.id]), None)
        if missing_store is None:
            return found
        if time.monotonic() >= until or is_cancelled():
            reason = (
                "the connection to its host was lost"
                if missing_store.name
                else f"no Dask worker of {scheduler.address} can read it; "
                f"{how_to_start(scheduler.address, missing_store.id)}"
            )
            error = UsageError(f"{missing_store.label}: {reason}")
            raise StoreFailedError(missing_store, error, has_no_worker=True)
        pause.wait(_PAUSE_SECONDS)


def _named_path(source: RemoteSource) -> Path:
    """Return the store's name and directory, for messages."""
    return Path(f"{source.agent.prefix}{source.agent.store.path}")


def open_source(
    scheduler: Scheduler,
    worker: DaskWorker,
    store: ClusterStore,
    options: SourceOptions,
    is_cancelled: Callable[[], bool],
    follows: Readers | None = None,
    alone_because: str = "",
    pool: StatusPool | None = None,
) -> RemoteSource:
    """Take a snapshot of a TiKV store on a Dask worker's machine, and return a proxy that reads it.

    Pass `follows` if other Dask workers already read this store for the backup. The new snapshot
    must then hold the same data as the snapshot that they read. `RemoteSource` explains
    `alone_because`.

    Raise UsageError if the data differs, or if the `--cluster` file has no path for this worker.
    """
    about = scheduler.ask_about(worker)
    own = store.options_on(options, worker.name, worker.host, about.host)
    if own is None:
        raise UsageError(
            f"the --cluster file lists no data directory of store {store.id} for Dask worker "
            f"{worker} on {about.host}. Add the path, or remove {RESOURCE}{store.id} from that "
            "worker's --resources"
        )
    agent = RemoteAgent(scheduler, worker, about, store, is_cancelled)
    try:
        try:
            source = RemoteSource(agent, own, pool or StatusPool(), alone_because)
        except (CorruptionError, SourceError, StoreReadError) as e:
            if agent.ask(WorkerStore.has_store_files, own.path):
                raise
            raise NotTheStoreError(str(e)) from None
        if follows is not None:
            source.follow(follows.first)
            if snapshot_mismatch := difference(source, follows.first, follows.chosen):
                raise UsageError(
                    f"{store.label} on {agent.host}: {snapshot_mismatch}, so this Dask worker "
                    "cannot take part in the backup; remove this store from its --resources, and "
                    "run the command again"
                )
    except BaseException:
        close_agents(scheduler, [agent])
        raise
    return source


def how_to_start(address: str, store: int) -> str:
    """Return the remedy for a store without a Dask worker, including the command to start one."""
    return (
        f"start a worker on the store's machine: dask worker {address} --resources "
        f"{RESOURCE}{store}=2"
    )
