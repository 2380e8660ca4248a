"""Decides whether the cluster's hosts do a restore's work, and hands it out to them.

A host reads its jobs' files from the storage, and uploads them to the replicas. A job runs on a
host with a replica if possible, so that one of the uploads does not cross the network.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from bkctl.clients.tikv import StoreClient
from bkctl.process.workers.job_loop import JobLoop
from bkctl.process.workers.pool import Emitted
from bkctl.remote.dask.messages import Refused
from bkctl.remote.read_place import ReadPlace
from bkctl.remote.topology.backup_hosts import chain_samples
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.jobs.fencing import Fence, writable_until
from bkctl.restore.cluster.jobs.host_worker import (
    HostContext,
    HostJob,
    Target,
    check_target,
    run_host_job,
)
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.plan import RestorePlan
from bkctl.security import SentTls
from bkctl.source.workers import StoreJob
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.remote.dask.host_pool import HostPool


class HostWork:
    """Runs the jobs of one restore on the hosts."""

    def __init__(
        self,
        request: ClusterRequest,
        pool: HostPool,
        stores: StoreClient,
        layout: Layout,
        fence: Fence,
    ) -> None:
        self._request, self._pool, self._stores, self._layout = request, pool, stores, layout
        self._fence = fence
        self._tls = SentTls(pem=request.tls.read()) if request.tls else None

    @property
    def target(self) -> Target:
        """The addresses, TLS settings and limits with which the hosts connect to the cluster."""
        pd, rate = self._stores.pd, self._request.what.fetching.rate_limit
        share = rate and max(1, rate // max(1, self._pool.agents))
        return Target(
            pd.members, pd.cluster_id, self._tls, self._layout, share, self._request.deadline
        )

    def run[R, A](
        self, work: Callable[[HostContext, A], R], jobs: Iterable[tuple[bytes, A]]
    ) -> Generator[tuple[A, R]]:
        """Run jobs as `Workers.run` describes, each on a host with a replica if possible.

        If the iteration is completed, no job can write afterwards, even on a host that was lost.
        """
        lost_before = self._pool.lost_jobs
        with self._fence.leased() as lease:
            yield from self._run(work, iter(jobs), lease)
        if self._pool.lost_jobs > lost_before:
            self._fence.expire("the lost host's workers")

    def _run[R, A](
        self, work: Callable[[HostContext, A], R], jobs: Iterator[tuple[bytes, A]], lease: int
    ) -> Iterator[tuple[A, R]]:
        pool, storage, target = self._pool, self._request.what.backup.storage, self.target
        addresses = {store.id: store.address for store in self._stores.pd.stores()}

        def submit(job: tuple[bytes, A]) -> None:
            own = HostJob(storage, target, partial(writable_until, lease=lease), work, job[1])
            peers = self._stores.region_of(job[0]).peers
            near = [addresses[each.store_id] for each in peers if each.store_id in addresses]
            pool.submit(StoreJob(0, "", run_host_job, own), near)

        try:
            loop = JobLoop(pool, has_room=lambda: pool.has_room, submit=submit)
            for event in loop.results(jobs, lambda worker: f"host {pool.host_of(worker)}: "):
                yield event.job.job.argument, self._result(event)
        finally:
            if pool.busy:
                pool.close()

    def _result(self, event: Emitted) -> Any:
        if isinstance(event.event, Refused):
            raise event.event.as_error(f"host {self._pool.host_of(event.worker)}: ")
        return event.event


def choose_route(
    request: ClusterRequest,
    plan: RestorePlan,
    stores: StoreClient,
    layout: Layout,
    fence: Fence,
    warn: Notify,
    keep_log_writers: Callable[[HostPool], str] = lambda pool: "",
) -> tuple[ReadPlace, HostWork | None]:
    """Decide whether the cluster's hosts or this machine read the backup and upload its data.

    Return (the decision and its reason, the runner of jobs on the hosts). The runner is None if
    this machine does the work. `keep_log_writers` is like `HostPool.keep`.
    """
    pool = request.hosts
    if pool is None:
        return ReadPlace(), None
    work, repairs = HostWork(request, pool, stores, layout, fence), plan.repairs
    problem = ""
    if repairs is not None and any(repairs.replacements):
        reason = "only it has the repaired copies of the damaged files"
    elif problem := pool.keep_readers(
        request.what.backup.storage, chain_samples(plan.loaded.backups)
    ):
        reason = f"no host can read the backup ({problem})"
    elif problem := pool.keep(check_target, work.target):
        reason = f"no host reaches the cluster ({problem})"
    elif problem := keep_log_writers(pool):
        reason = f"no host can write to the log backup ({problem})"
    else:
        reason = ""
        if request.what.backup.storage.overlay:
            reason = "it has the temporary backup for --log or --fill-from"
        elif repairs is not None:
            reason = "it checks the files for --skip-damaged"
        return ReadPlace(pool.hosts, reason), work
    pool.close()
    message = f"the data passes through this machine, because {reason}"
    warn(f"{message}; fix that for a faster restore" if problem else routine(message))
    return ReadPlace(reason=reason), None
