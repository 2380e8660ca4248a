"""Run verification jobs in worker processes on this machine, or on a cluster's hosts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from bkctl.process.events import Listener
from bkctl.process.pool import WorkerPool
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.verify.dispatcher import ComparisonReads, VerifyRun
from bkctl.verify.messages import JobResult, VerifyJob
from bkctl.verify.remote import HostJobs
from bkctl.verify.worker import run_verify_job

if TYPE_CHECKING:
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.source.dispatch.executor import Workers
    from bkctl.storage.url import StorageSpec


class VerifyWorkers:
    """A pool of at most `jobs` local workers, which start when they are needed, and the `hosts`."""

    def __init__(self, jobs: int, hosts: BackupHosts | None = None) -> None:
        self.jobs, self.hosts = jobs, hosts
        self.pool = WorkerPool(run_verify_job)

    def hosts_reaching(self, *wanted: tuple[StorageSpec, Sequence[str]]) -> Workers | None:
        """Return the hosts that read each storage's named objects, or None to work locally."""
        return None if self.hosts is None else self.hosts.reaching(*wanted)

    def run(
        self,
        jobs: Sequence[VerifyJob],
        meta: BackupMeta,
        listener: Listener,
        reads: ComparisonReads | None = None,
        hosts: Workers | None = None,
    ) -> list[JobResult]:
        """Run `jobs` for the backup `meta`, and return their results in the order of the jobs."""
        if not jobs:
            return []
        if hosts is not None:
            remote = HostJobs(hosts, len(jobs))
            return VerifyRun(remote, jobs, has_plain_keys_in(meta), listener).run()
        self.pool.adjust_with(max(1, min(self.jobs, len(jobs))))
        return VerifyRun(self.pool, jobs, has_plain_keys_in(meta), listener, reads).run()


def has_plain_keys_in(meta: BackupMeta) -> bool:
    """Return whether a backup's keys are stored without the memcomparable encoding."""
    return has_plain_keys(meta.is_raw_kv, meta.api_version)
