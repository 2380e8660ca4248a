"""Runs a restore's jobs in worker processes, on this machine or on the cluster's hosts.

A process keeps its connections to the storage and the cluster from one job to the next.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.clients.connections.routes import Alternatives, use_alternatives
from bkctl.clients.health.blocked_stores import Blocked, adopt_blocked
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import BkctlError, ClusterError
from bkctl.process import heartbeat
from bkctl.process.folders import PrivateFolder
from bkctl.process.shortage import describe_failure
from bkctl.remote.dask.messages import Refused
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.ingest import Loader, loader_for, throttle
from bkctl.security import Tls
from bkctl.storage.base import Storage
from bkctl.storage.url import OpenedStorage, StorageSpec


class Target(Struct, frozen=True):
    """How a host reaches the cluster that is restored into.

    - `pd`: the addresses of PD.
    - `rate_limit`: this host's share of the limit, in bytes per second.
    - `deadline`: how many seconds to retry a Region that rejects data.
    - `alternatives`, `blocked`: how the control machine reaches the servers, for its own workers.
    """

    pd: str
    cluster_id: int
    tls: Tls | None
    layout: Layout
    rate_limit: int | None
    deadline: float
    alternatives: Alternatives = ()
    blocked: Blocked = ()


class HostContext(Struct, frozen=True):
    """A job's connections on its host, and an empty `folder` that is removed after the job.

    `local_root` is the storage's directory, if it has one.
    """

    storage: Storage
    local_root: Path | None
    loader: Loader
    folder: Path


class HostJob(Struct, frozen=True):
    """A job that calls `work(host, argument)` in a worker.

    A pool of remote workers adapts `storage` to the host, and sets `work_dir`.

    Before each ingestion, `permit` returns the monotonic time until which the job may write, or
    raises an error.
    """

    storage: StorageSpec
    target: Target
    permit: Callable[[PdClient], float]
    work: Callable[[HostContext, Any], Any]
    argument: Any
    work_dir: Path | None = None


_storage = OpenedStorage()


def run_host_job(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Run a `HostJob`, and emit its result, or its error as `Refused`."""
    try:
        # Requests to the storage and to the cluster have their own time limits.
        with PrivateFolder("bkctl-job-", job.work_dir) as folder, heartbeat.waiting():
            target, stores = job.target, _connect(job.target)
            take, guard = _throttle(target, job.work_dir), partial(job.permit, stores.pd)
            loader = loader_for(stores, target.layout, take, target.deadline, guard, job.storage)
            root = Path(job.storage.path) if job.storage.scheme == "local" else None
            host = HostContext(_storage.get(job.storage), root, loader, folder)
            emit(job.work(host, job.argument))
    except BkctlError as e:
        emit(Refused.of(e))
    except (OSError, MemoryError) as e:
        emit(Refused("BkctlError", describe_failure(e)))


def check_target(target: Target) -> None:
    """Raise BkctlError unless this host reaches the cluster."""
    _connect(target)


@lru_cache(maxsize=1)
def _throttle(target: Target, work_dir: Path) -> Callable[[int], None] | None:
    return throttle(_connect(target), work_dir, target.rate_limit)


@lru_cache(maxsize=1)
def _connect(target: Target) -> StoreClient:
    if target.alternatives:
        use_alternatives(target.alternatives)
    adopt_blocked(target.blocked)
    pd = PdClient(target.pd, target.tls, stall_seconds=target.deadline)
    if pd.cluster_id != target.cluster_id:
        pd.close()
        raise ClusterError(
            f"from this host, {target.pd} is the PD of cluster {pd.cluster_id}, not of cluster "
            f"{target.cluster_id}"
        )
    return target.layout.connect(pd)
