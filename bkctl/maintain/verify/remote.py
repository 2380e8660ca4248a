"""Compare a backup with stores on other hosts, by running each comparison where its store is."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from bkctl.cluster.open_store import OpenStore
from bkctl.maintain.verify.messages import StoreReadJob
from bkctl.maintain.verify.worker import run_verify_job
from bkctl.process.pool import PoolEvent
from bkctl.source.dispatch.executor import Executor, StoreJob


class RemoteComparisons:
    """A replacement for the local worker pool that sends comparison jobs to the stores' hosts.

    `store_indexes` has the index in `sources` of the store that each job reads, by job number.
    """

    def __init__(
        self, executor: Executor, sources: Sequence[OpenStore], store_indexes: Sequence[int]
    ) -> None:
        self._executor, self._sources, self._store_indexes = executor, sources, store_indexes
        self.size = executor.staff(len(store_indexes))

    @property
    def busy(self) -> bool:
        return self._executor.busy

    def submit(self, job: StoreReadJob) -> None:
        index = self._store_indexes[job.number]
        self._executor.submit(StoreJob(index, self._sources[index].place, run_verify_job, job))

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        return [replace(event, job=event.job.job) for event in self._executor.wait(timeout)]
