"""Send verification jobs to other hosts: a comparison to that of its store, the others to any."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from bkctl.process.pool import PoolEvent
from bkctl.raft.open_store import OpenStore
from bkctl.source.dispatch.executor import StoreJob, Workers
from bkctl.verify.messages import VerifyJob
from bkctl.verify.worker import run_verify_job


class HostJobs:
    """A replacement for the local worker pool, for `count` jobs that read no store."""

    def __init__(self, workers: Workers, count: int) -> None:
        self._workers, self.size = workers, workers.staff(count)

    @property
    def busy(self) -> bool:
        return self._workers.busy

    def submit(self, job: VerifyJob) -> None:
        self._workers.submit(StoreJob(0, "", run_verify_job, job))

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        return [replace(event, job=event.job.job) for event in self._workers.wait(timeout)]


class RemoteComparisons(HostJobs):
    """A replacement for the local worker pool that sends comparison jobs to the stores' hosts.

    `store_indexes` has the index in `sources` of the store that each job reads, by job number.
    """

    def __init__(
        self, workers: Workers, sources: Sequence[OpenStore], store_indexes: Sequence[int]
    ) -> None:
        super().__init__(workers, len(store_indexes))
        self._sources, self._store_indexes = sources, store_indexes

    def submit(self, job: VerifyJob) -> None:
        index = self._store_indexes[job.number]
        self._workers.submit(StoreJob(index, self._sources[index].place, run_verify_job, job))
