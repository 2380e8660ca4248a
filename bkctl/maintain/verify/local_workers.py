"""Run verification jobs in worker processes on this host."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.maintain.verify.dispatcher import StoreReads, VerifyRun
from bkctl.maintain.verify.messages import JobResult, VerifyJob
from bkctl.maintain.verify.worker import run_verify_job
from bkctl.process.events import Listener
from bkctl.process.pool import WorkerPool
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.store.datadir.store_ident import has_plain_keys


class LocalWorkers:
    """A pool of at most `jobs` workers, which start when they are needed."""

    def __init__(self, jobs: int) -> None:
        self.jobs = jobs
        self.pool = WorkerPool(run_verify_job)

    def run(
        self,
        jobs: Sequence[VerifyJob],
        meta: BackupMeta,
        listener: Listener,
        reads: StoreReads | None = None,
    ) -> list[JobResult]:
        """Run `jobs` for the backup `meta`, and return their results in the order of the jobs."""
        if not jobs:
            return []
        self.pool.adjust_with(max(1, min(self.jobs, len(jobs))))
        return VerifyRun(self.pool, jobs, has_plain_keys_in(meta), listener, reads).run()


def has_plain_keys_in(meta: BackupMeta) -> bool:
    """Return whether a backup's keys are stored without the memcomparable encoding."""
    return has_plain_keys(meta.is_raw_kv, meta.api_version)
