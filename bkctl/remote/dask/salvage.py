"""Open stores on other machines in salvage mode. Each host checks its own files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from bkctl.errors import AccessError, CorruptionError, SourceError, problem_of
from bkctl.process.threads import Threads
from bkctl.raft.open_store import OpenStore
from bkctl.raft.salvaged_stores import Inspection, LeftOut, SalvagedStores, UnelectableError
from bkctl.raft.stores import Stores
from bkctl.remote.dask.cluster_file import ClusterStore
from bkctl.remote.dask.open_stores import Readers, RemoteOpener, RemoteStores, StoreFailedError
from bkctl.remote.dask.remote import RemoteSource
from bkctl.remote.dask.store import WorkerStore
from bkctl.store.open_store import SourceOptions


class RemoteSalvagedStores(SalvagedStores):
    """Remote stores that were opened in salvage mode, which tolerates corrupt files.

    `remote` holds the processes that read them on their own machines.
    """

    remote: RemoteStores

    @property
    def _proxies(self) -> list[RemoteSource]:
        return [each for each in self.sources if isinstance(each, RemoteSource)]

    @property
    def paths(self) -> list[Path]:
        return [each.agent.store.location for each in self._proxies]

    @property
    def prefixes(self) -> list[str]:
        return [each.agent.prefix for each in self._proxies]

    def inspect[T](self, inspection: Inspection[T], is_cancelled: Callable[[], bool]) -> list[T]:
        def ask(source: RemoteSource) -> T:
            found: T = source.agent.ask(WorkerStore.inspect, inspection)
            return found

        with Threads(len(self.sources)) as threads:
            return list(threads.map(ask, self._proxies))

    def close(self) -> None:
        self.remote.close()


class RemoteSalvager:
    """Opens possibly damaged stores on other machines, on behalf of `salvage_stores`.

    A failure that says nothing about a store's files, such as a lost host, is raised as
    StoreFailedError.
    """

    def __init__(
        self,
        opener: RemoteOpener,
        stores: Sequence[ClusterStore],
        options: SourceOptions,
        *,
        allow_minority: bool,
    ) -> None:
        self.paths = [store.location for store in stores]
        self._opener, self._stores, self._options = opener, stores, options
        self._allow_minority = allow_minority
        self._readers: list[Readers] = []

    def elect(self, numbers: Sequence[int]) -> Stores:
        if not numbers:
            return Stores((), {}, allow_minority=self._allow_minority)
        stores = [self._stores[number] for number in numbers]
        try:
            chosen = self._opener.open(
                stores,
                self._options,
                allow_minority=self._allow_minority,
                is_several=len(self._stores) > 1,
            )
        except StoreFailedError as e:
            if e.is_damage or isinstance(e.cause, AccessError):
                raise UnelectableError(stores.index(e.store), e.cause) from None
            raise
        self._readers += chosen.readers
        return chosen

    def open_alone(self, number: int, why: Exception) -> OpenStore:
        try:
            own = self._opener.open_alone(self._stores[number], self._options, problem_of(why))
        except StoreFailedError as e:
            if isinstance(e.cause, (CorruptionError, SourceError)):
                raise e.cause from None
            raise
        self._readers.append(own)
        return own.first

    def combine(
        self, chosen: Stores, last_resort: Sequence[OpenStore], left_out: Sequence[LeftOut]
    ) -> RemoteSalvagedStores:
        stores = RemoteSalvagedStores(chosen, last_resort, left_out)
        self._readers.sort(key=lambda own: stores.sources.index(own.first))
        stores.remote = self._opener.stores_of(self._readers)
        return stores

    def close(self) -> None:
        """Stop the agents of the stores that have been opened, after a failure."""
        self._opener.stores_of(self._readers).close()
