"""Opens stores of other machines as one source: an agent for each, and an election among them."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import TypeVar

from msgspec import Struct, field

from bkctl.backup.dask.cluster_file import ClusterStore
from bkctl.backup.dask.remote import RemoteAgent, RemoteSource, close_agents, difference
from bkctl.backup.dask.scheduler import RESOURCE, DaskWorker, Scheduler
from bkctl.backup.worker.messages import RangeJob
from bkctl.cluster.replica_choice import Choice
from bkctl.cluster.replica_selection import Each, Election
from bkctl.cluster.stores import Stores, no_raft_log
from bkctl.errors import UsageError
from bkctl.store.open_store import SourceOptions

_PAUSE_SECONDS = 0.5
_JOINING_SECONDS = 10.0
_T = TypeVar("_T")


class Readers(Struct, eq=False):
    """The agents that read one store in a run, and those that are to join them.

    The plan was made with `first`, of which the regions `chosen` are read. `waiting` are jobs for
    which no agent is free. `joining` are agents on their way, by the addresses of their Dask
    workers; those that need not be asked (again) are in `tried`. `lonely_since` is when the last
    agent went, `trouble` why one could not come in its place. Once all `is_over`, who is joining
    gives up.
    """

    store: ClusterStore
    options: SourceOptions
    first: RemoteSource
    slots: int
    chosen: Sequence[Choice] = ()
    agents: list[RemoteAgent] = field(default_factory=list)
    waiting: deque[RangeJob] = field(default_factory=deque)
    joining: dict[str, futures.Future[RemoteAgent]] = field(default_factory=dict)
    tried: set[str] = field(default_factory=set)
    lonely_since: float | None = None
    trouble: str = ""
    is_over: bool = False


class RemoteStores(Stores):
    """Stores of other machines, with who reads each of them."""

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

    def close(self) -> None:
        """The agents end, those that are joining too."""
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


def open_remote(
    scheduler: Scheduler,
    stores: Sequence[ClusterStore],
    options: Sequence[SourceOptions],
    grace: float,
    is_cancelled: Callable[[], bool],
    *,
    allow_minority: bool,
) -> RemoteStores:
    """Open stores at once, each by the worker that has the most to give for it.

    One is waited for, `grace` seconds at most. Raises UsageError where nobody has a store, or what
    Stores raises.
    """
    workers = _find_workers(scheduler, stores, grace, is_cancelled)
    opened: list[RemoteAgent] = []

    def start(number: int) -> RemoteSource:
        store = stores[number]
        best = max(workers[store.id], key=lambda worker: worker.slots[store.id])
        source = open_source(scheduler, best, store, options[number], is_cancelled)
        opened.append(source.agent)
        return source

    try:
        with futures.ThreadPoolExecutor(len(stores)) as threads:

            def each(ask: Callable[[int], _T], numbers: Sequence[int], /) -> list[_T]:
                return list(threads.map(ask, numbers))

            sources = each(start, range(len(stores)))
            choices = _elect(sources, each, allow_minority)
    except BaseException:
        close_agents(scheduler, opened)
        raise
    readers = []
    for number, (store, source) in enumerate(zip(stores, sources, strict=True)):
        there = [source.agent.worker] if source.is_live else workers[store.id]
        slots = sum(worker.slots[store.id] for worker in there)
        chosen = [
            choice
            for choice in (choices or {}).values()
            if choice.best is not None and not choice.unfit and choice.best.number == number
        ]
        readers.append(Readers(store, options[number], source, slots, chosen))
    return RemoteStores(scheduler, readers, choices, allow_minority=allow_minority)


def _find_workers(
    scheduler: Scheduler,
    stores: Sequence[ClusterStore],
    grace: float,
    is_cancelled: Callable[[], bool],
) -> dict[int, list[DaskWorker]]:
    """By store the workers that have it; UsageError if one has none for too long."""
    until = time.monotonic() + grace
    pause = threading.Event()
    while True:
        scheduler.look()
        found = {
            store.id: [worker for worker in scheduler.workers if store.id in worker.slots]
            for store in stores
        }
        lacking = next((store for store, own in found.items() if not own), None)
        if lacking is None:
            return found
        if time.monotonic() >= until or is_cancelled():
            raise UsageError(
                f"store {lacking}: no Dask worker of {scheduler.address} can read it; "
                f"{how_to_start(scheduler.address, lacking)}"
            )
        pause.wait(_PAUSE_SECONDS)


def _elect(sources: Sequence[RemoteSource], each: Each, minority: bool) -> dict[int, Choice] | None:
    silent = [source for source in sources if not source.has_log]
    if not silent:
        return Election(sources, allow_minority=minority, each=each).hold()
    for source in sources:
        source.finish()
    if len(sources) > 1:
        raise no_raft_log(silent[0].path)
    return None


def open_source(
    scheduler: Scheduler,
    worker: DaskWorker,
    store: ClusterStore,
    options: SourceOptions,
    is_cancelled: Callable[[], bool],
    follows: Readers | None = None,
) -> RemoteSource:
    """Have a worker pin a store, by an agent, and come to where those stand that it `follows`.

    Raises UsageError where the worker is not to have it, or has it in another state.
    """
    about = scheduler.ask_about(worker)
    own = store.options_on(options, worker.name, worker.host, about.host)
    if own is None:
        raise UsageError(
            f"--cluster does not say where store {store.id} is for Dask worker {worker} on "
            f"{about.host}; correct it, or start that worker without {RESOURCE}{store.id}"
        )
    agent = RemoteAgent(scheduler, worker, about, store.id, is_cancelled)
    try:
        source = RemoteSource(agent, own)
        if follows is not None:
            source.follow(follows.first)
            if why := difference(source, follows.first, follows.chosen):
                raise UsageError(f"store {store.id} on {agent.host}: {why}")
    except BaseException:
        close_agents(scheduler, [agent])
        raise
    return source


def how_to_start(address: str, store: int) -> str:
    """What to do about a store that no worker reads."""
    return f"start one where the store is: dask worker {address} --resources {RESOURCE}{store}=2"
