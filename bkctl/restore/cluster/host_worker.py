"""Runs a restore's jobs in the worker processes on the cluster's hosts.

A process keeps its connections to the storage and the cluster from one job to the next.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import BkctlError, ClusterError
from bkctl.process import heartbeat
from bkctl.process.folders import PrivateFolder
from bkctl.process.shortage import describe_failure
from bkctl.remote.dask.messages import Refused
from bkctl.restore.cluster.fencing import writable_until
from bkctl.restore.cluster.ingest import Loader, loader_for
from bkctl.restore.cluster.preflight import Layout
from bkctl.security import SentTls
from bkctl.storage.base import Storage
from bkctl.storage.url import OpenedStorage, StorageSpec


class Target(Struct, frozen=True):
    """How a host reaches the cluster that is restored into.

    - `pd`: the addresses that PD's members advertise.
    - `rate_limit`: this host's share of the limit, in bytes per second.
    - `deadline`: how many seconds to retry a Region that rejects data.
    """

    pd: str
    cluster_id: int
    tls: SentTls | None
    layout: Layout
    rate_limit: int | None
    deadline: float


class HostContext(Struct, frozen=True):
    """A job's connections on its host, and an empty `folder` that is removed after the job."""

    storage: Storage
    loader: Loader
    folder: Path


class HostJob(Struct, frozen=True):
    """A job that calls `work(host, argument)` in a worker on one of the cluster's hosts.

    The worker pool adapts `storage` to that host, and sets `work_dir`.

    The job can ingest data only until its `lease` in PD expires.
    """

    storage: StorageSpec
    target: Target
    lease: int
    work: Callable[[HostContext, Any], Any]
    argument: Any
    work_dir: Path | None = None


_storage = OpenedStorage()


def run_host_job(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Run a `HostJob`, and emit its result, or its error as `Refused`."""
    try:
        # Requests to the storage and to the cluster have their own time limits.
        with PrivateFolder("bkctl-job-", job.work_dir) as folder, heartbeat.waiting():
            loader = _loader(job.target, job.lease, job.work_dir)
            emit(job.work(HostContext(_storage.get(job.storage), loader, folder), job.argument))
    except BkctlError as e:
        emit(Refused.of(e))
    except (OSError, MemoryError) as e:
        emit(Refused("BkctlError", describe_failure(e)))


def check_target(target: Target) -> None:
    """Raise BkctlError unless this host reaches the cluster."""
    _connect(target)


@lru_cache(maxsize=1)
def _loader(target: Target, lease: int, work_dir: Path) -> Loader:
    stores = _connect(target)
    guard = partial(writable_until, stores.pd, lease)
    return loader_for(stores, target.layout, work_dir, target.rate_limit, target.deadline, guard)


@lru_cache(maxsize=1)
def _connect(target: Target) -> StoreClient:
    pd = PdClient(target.pd, target.tls)
    if pd.cluster_id != target.cluster_id:
        pd.close()
        raise ClusterError(
            f"from this host, {target.pd} is the PD of cluster {pd.cluster_id}, not of cluster "
            f"{target.cluster_id}"
        )
    return target.layout.connect(pd)
