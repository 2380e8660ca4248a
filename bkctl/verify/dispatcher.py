"""Run verification jobs on a worker pool and report their progress to a listener."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.process.events import DoneRange, Listener
from bkctl.process.pool import Emitted, JobDone, JobLost, PoolEvent
from bkctl.raft.open_store import OpenStore
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.source.dispatch.needed_files import TRANSACTION_DATA, UnfinishedRanges
from bkctl.verify.messages import (
    CheckJob,
    CompareJob,
    JobAdvanced,
    JobResult,
    JobStarted,
    StoreReadJob,
    VerifyJob,
)

_POLL_SECONDS = 0.5
_MOST_NAMED = 8


class JobRunner(Protocol):
    """The workers that run verification jobs: a local `WorkerPool`, or the stores' own hosts."""

    @property
    def size(self) -> int:
        """The number of jobs that can run at once."""

    @property
    def busy(self) -> bool:
        """Whether any job is queued or running."""

    def submit(self, job: Any) -> None:
        """Queue a job."""

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        """Wait up to `timeout` seconds for events, and return those that occurred."""


class ComparisonReads:
    """The key range that each comparison reads, by job number, and the unfinished ones."""

    def __init__(
        self,
        sources: Sequence[OpenStore],
        jobs: Sequence[StoreReadJob],
        store_indexes: Sequence[int],
        is_raw: bool,
    ) -> None:
        self.ranges = [
            replace(as_range(job, is_raw), view=store_indexes[job.number]) for job in jobs
        ]
        snapshots = (job.snapshot for job in jobs if isinstance(job, CompareJob))
        raw_families = {each.family for each in snapshots if each.is_raw}
        self.needed = UnfinishedRanges(
            sources,
            self.ranges,
            tuple(raw_families) or TRANSACTION_DATA,
            # The ranges of different column families overlap.
            keeps_all=len(raw_families) > 1,
        )


class VerifyRun:
    """Runs a list of verification jobs and collects one result per job."""

    def __init__(
        self,
        pool: JobRunner,
        jobs: Sequence[VerifyJob],
        is_raw: bool,
        listener: Listener,
        reads: ComparisonReads | None = None,
    ) -> None:
        self._reads = reads
        self._pool, self._jobs, self._is_raw = pool, jobs, is_raw
        self._listener = listener
        self._results: dict[int, JobResult] = {}

    def run(self) -> list[JobResult]:
        """Run all verification jobs and return their results in the order of the jobs' numbers.

        Raise WorkerDiedError if no worker process can be started.
        """
        known = sum(_expected_kvs(job) for job in self._jobs)
        self._listener.started(len(self._jobs), known or None, self._pool.size)
        try:
            for job in self._jobs:
                self._pool.submit(job)
            while self._pool.busy:
                if self._reads is not None:
                    self._reads.needed.poll()
                for event in self._pool.wait(_POLL_SECONDS):
                    self._handle(event)
        finally:
            self._listener.finished()
        return [self._results[number] for number in sorted(job.number for job in self._jobs)]

    def _handle(self, event: PoolEvent) -> None:
        if isinstance(event, JobLost):
            self._end(event.worker, event.job, self._lost(event.job, event.reason))
        elif isinstance(event, JobDone):
            if event.job.number not in self._results:
                self._end(event.worker, event.job, self._lost(event.job, "it returned no result"))
        else:
            self._emitted(event)

    def _emitted(self, event: Emitted) -> None:
        worker, payload = event.worker, event.event
        if isinstance(payload, JobStarted):
            self._listener.range_started(worker, as_range(event.job, self._is_raw))
        elif isinstance(payload, JobAdvanced):
            self._listener.advanced(worker, payload.kvs, payload.plain_bytes)
        elif isinstance(payload, JobResult):
            self._end(worker, event.job, payload)

    def _end(self, worker: int, job: VerifyJob, result: JobResult) -> None:
        self._results[job.number] = result
        if self._reads is not None:
            self._reads.needed.end(self._reads.ranges[job.number])
        if result.error:
            self._report_failure(worker, job, "other", result.error)
        elif result.findings:
            more = len(result.findings) - 1
            first = str(result.findings[0])
            self._report_failure(
                worker, job, "corruption", f"{first} (and {more} more)" if more else first
            )
        else:
            size = sum(file.size for file in _files(job))
            brange = as_range(job, self._is_raw)
            done = DoneRange(brange, result.kvs, result.plain_bytes, size)
            self._listener.range_done(worker, done)

    def _report_failure(self, worker: int, job: VerifyJob, kind: str, message: str) -> None:
        self._listener.range_failed(worker, as_range(job, self._is_raw), kind, message)

    @staticmethod
    def _lost(job: VerifyJob, reason: str) -> JobResult:
        names = (
            ", ".join(file.name for file in _files(job)[:_MOST_NAMED]) or "a range without files"
        )
        return JobResult(error=f"{names}: not checked: the worker process died: {reason}")


def as_range(job: VerifyJob, is_raw: bool) -> BackupRange:
    """Return the key range that a verification task covers, in the form used by backups.

    This lets verify use the same progress display as a backup.
    """
    files = _files(job)
    if isinstance(job, CheckJob):
        start_key, end_key = files[0].keys.start_key, files[0].keys.end_key
    else:
        start_key, end_key = job.segment.start_key, job.segment.end_key
    if not is_raw:
        start_key, end_key = (key and encode(key) for key in (start_key, end_key))
    region = Region(
        _region_id(files[0].name) if files else 0,
        start_key,
        end_key,
        RegionEpoch(0, 0),
        approximate_keys=_expected_kvs(job),
    )
    return BackupRange(region, start_key, end_key, is_raw)


def _region_id(file_name: str) -> int:
    """Return the Region ID in a backup SST file's name, or 0 if the name has another format."""
    _, _, rest = file_name.partition("_")
    digits = rest.partition("_")[0]
    return int(digits) if digits.isdecimal() and len(digits) <= 20 else 0


def _expected_kvs(job: VerifyJob) -> int:
    return sum(file.total_kvs for file in _files(job))


def _files(job: VerifyJob) -> tuple[BackupFile, ...]:
    return job.files if isinstance(job, CheckJob) else job.segment.files
