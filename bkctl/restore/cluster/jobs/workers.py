"""Divides a restore into jobs, and runs them in worker processes of this machine.

These workers end with the command, so unlike the cluster's hosts, they need no lease in PD, for
which `--resume` would have to wait. They check the checkpoint's lock before each ingestion.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from msgspec import Struct

from bkctl.clients.connections.channels import Channels
from bkctl.clients.connections.routes import alternatives
from bkctl.clients.health.blocked_stores import known_blocked
from bkctl.clients.pd import PdClient
from bkctl.maintain.fetch.download import DEFAULT_JOBS, FetchSettings
from bkctl.process.folders import PrivateFolder
from bkctl.process.host.capacity import cores, memory
from bkctl.process.processes import can_fork
from bkctl.process.workers.job_loop import JobLoop
from bkctl.process.workers.pool import WorkerPool
from bkctl.remote.dask.messages import Refused
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.jobs.host_worker import HostContext, HostJob, Target, run_host_job
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.storage.url import load_backend

# Items share a job until it has this many bytes or items, because each job has a fixed cost.
_JOB_BYTES, _JOB_ITEMS = 512 << 10, 64
_LEAST_JOBS = 64
# More uploads than this could each be so slow on one network link that they time out.
_MOST_WORKERS = 64
_MEMORY_PER_WORKER = 256 << 20


class Workers(Protocol):
    """The processes that run the jobs of one restore."""

    def run[R, A](
        self, work: Callable[[HostContext, A], R], jobs: Iterable[tuple[bytes, A]]
    ) -> Generator[tuple[A, R]]:
        """Call a picklable function in the workers, and yield each argument with its result.

        Each job is (a raw user key of its data, argument). Results come in any order. An error of
        a job is raised. If the iteration ends early, the workers are stopped.
        """


def worker_count(fetching: FetchSettings, *, is_in_use: bool) -> int:
    """Return the number of local workers. By default, a cluster that is in use gets only a few."""
    if not fetching.has_default_jobs:
        return fetching.jobs
    # A worker also waits for the storage and the stores, so a small machine has more than cores.
    wanted = min(cores(), DEFAULT_JOBS) if is_in_use else max(cores(), DEFAULT_JOBS)
    return max(1, min(wanted, _MOST_WORKERS, memory() // _MEMORY_PER_WORKER))


@contextmanager
def local_pool(request: ClusterRequest) -> Iterator[WorkerPool]:
    """Yield a pool for `LocalWork`. Its workers are forked now if that is still safe."""
    count = worker_count(request.what.fetching, is_in_use=False)
    is_forked = request.hosts is None and not Channels.has_opened_any and can_fork()
    pool = WorkerPool(run_host_job, may_fork=is_forked)
    try:
        if is_forked:
            load_backend(request.what.backup.storage)
            Channels.load_library()
            pool.warm_up(count)
        pool.adjust_with(count)
        yield pool
    finally:
        pool.terminate()


class LocalWork(Struct, frozen=True):
    """Runs the jobs of one restore on this machine. `permit` is passed to each `HostJob`."""

    request: ClusterRequest
    pool: WorkerPool
    cluster_id: int
    layout: Layout
    permit: Callable[[PdClient], float]
    is_in_use: bool

    def run[R, A](
        self, work: Callable[[HostContext, A], R], jobs: Iterable[tuple[bytes, A]]
    ) -> Generator[tuple[A, R]]:
        """Run jobs as `Workers.run` describes."""
        request, pool, fetching = self.request, self.pool, self.request.what.fetching
        storage, rate = request.what.backup.storage, fetching.rate_limit
        target = Target(
            request.pd,
            self.cluster_id,
            request.tls,
            self.layout,
            rate,
            request.deadline,
            alternatives(),
            known_blocked(),
        )
        unused = max(0, pool.size - worker_count(fetching, is_in_use=self.is_in_use))
        with PrivateFolder("bkctl-restore-", fetching.work_dir) as folder:
            own = (HostJob(storage, target, self.permit, work, job[1], folder) for job in jobs)
            try:
                for event in JobLoop(pool, has_room=lambda: pool.free > unused).results(own):
                    if isinstance(event.event, Refused):
                        raise event.event.as_error()
                    yield event.job.argument, event.event
            except BaseException:
                pool.terminate()
                raise


def in_jobs[A](items: Sequence[A], size_of: Callable[[A], int]) -> Iterator[Sequence[A]]:
    """Group `items`, which are in key order, into jobs of limited size, and yield them shuffled.

    Adjacent Regions can be on the same stores, so jobs in key order would leave the others idle.
    """
    starts, size, most = [0], 0, min(_JOB_ITEMS, len(items) // _LEAST_JOBS)
    for end, item in enumerate(items, 1):
        size += size_of(item)
        if size >= _JOB_BYTES or end - starts[-1] >= most or end == len(items):
            starts.append(end)
            size = 0
    order = list(range(len(starts) - 1))
    random.Random(0).shuffle(order)
    return (items[starts[number] : starts[number + 1]] for number in order)
