"""Run verification jobs on this machine or on a cluster's hosts, and report their progress."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.process.events import DoneRange, Listener
from bkctl.process.workers.job_loop import JobLoop, Runner
from bkctl.process.workers.pool import Again, JobDone, JobLost, PoolEvent, WorkerPool
from bkctl.raft.open_store import OpenStore
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.source.workers import TRANSACTION_DATA, StoreJob, UnfinishedRanges, Workers
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.verify.jobs.messages import (
    CheckJob,
    CompareJob,
    JobAdvanced,
    JobResult,
    JobStarted,
    StoreReadJob,
    VerifyJob,
)
from bkctl.verify.jobs.worker import Checks, run_verify_job

if TYPE_CHECKING:
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.storage.url import StorageSpec

_MOST_JOINED, _MOST_JOINED_BYTES, _JOBS_PER_WORKER = 64, 8 << 20, 8
_MOST_NAMED = 8

_Sent = VerifyJob | Checks | StoreJob


class VerifyWorkers:
    """Runs verification jobs in at most `jobs` local processes, or on the remote `hosts`.

    The local processes start when they are needed.
    """

    def __init__(self, jobs: int) -> None:
        self.jobs = jobs
        self.hosts: BackupHosts | None = None
        self.pool = WorkerPool(run_verify_job)

    def hosts_reaching(self, *wanted: tuple[StorageSpec, Sequence[str]]) -> Workers | None:
        """Return the workers of the hosts that can read `wanted`, or None to work locally.

        Each item of `wanted` is a storage and the names of objects to try in it.
        """
        return None if self.hosts is None else self.hosts.reaching(*wanted)

    def run(
        self, jobs: Sequence[VerifyJob], meta: BackupMeta, listener: Listener, hosts: Workers | None
    ) -> list[JobResult]:
        """Run jobs that read the backup `meta` but no store, and return their results in order."""
        run = _VerifyRun(has_plain_keys_in(meta), listener)
        if hosts is None or not jobs:
            return self._run_here(run, jobs)
        size = hosts.staff(len(jobs))
        return run.run(
            hosts, size, [StoreJob(0, "", run_verify_job, e) for e in _joined(jobs, size)]
        )

    def run_on_stores(
        self,
        jobs: Sequence[StoreReadJob],
        meta: BackupMeta,
        listener: Listener,
        hosts: Workers | None,
        sources: Sequence[OpenStore],
        store_indexes: Sequence[int],
    ) -> list[JobResult]:
        """Run each comparison on the machine of its store, and return the results in order.

        `store_indexes` has the index in `sources` of the store that each job reads.
        """
        is_raw = has_plain_keys_in(meta)
        run = _VerifyRun(is_raw, listener, _ComparisonReads(sources, jobs, store_indexes, is_raw))
        if hosts is None:
            # A worker keeps one store open, so run the jobs store by store.
            return self._run_here(run, sorted(jobs, key=lambda job: store_indexes[job.number]))
        sent = [
            StoreJob(index, sources[index].place, run_verify_job, job)
            for index, job in zip(store_indexes, jobs, strict=True)
        ]
        return run.run(hosts, hosts.staff(len(jobs)), sent)

    def _run_here(self, run: _VerifyRun, jobs: Sequence[VerifyJob]) -> list[JobResult]:
        if not jobs:
            return []
        self.pool.adjust_with(max(1, min(self.jobs, len(jobs))))
        return run.run(self.pool, self.pool.size, list(_joined(jobs, self.jobs)))


def has_plain_keys_in(meta: BackupMeta) -> bool:
    """Return whether a backup's keys are stored without the memcomparable encoding."""
    return has_plain_keys(meta.is_raw_kv, meta.api_version)


class _ComparisonReads:
    """Tracks the key ranges left to compare, so that store snapshots can release unneeded files."""

    def __init__(
        self,
        sources: Sequence[OpenStore],
        jobs: Sequence[StoreReadJob],
        store_indexes: Sequence[int],
        is_raw: bool,
    ) -> None:
        self.ranges = [
            replace(as_range(job, is_raw), store_index=store_indexes[job.number]) for job in jobs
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


class _VerifyRun:
    """Runs a list of verification jobs and collects one result per job."""

    def __init__(
        self, is_raw: bool, listener: Listener, reads: _ComparisonReads | None = None
    ) -> None:
        self._is_raw, self._listener, self._reads = is_raw, listener, reads
        self._results: dict[int, JobResult] = {}

    def run(self, pool: Runner, size: int, sent: Sequence[_Sent]) -> list[JobResult]:
        """Run the jobs on a pool of `size` workers, and return their results by job number.

        Raise WorkerDiedError if no worker process can be started.
        """
        jobs = [job for each in sent for job in _unwrap(each)]
        self._listener.started(len(jobs), sum(map(_expected_kvs, jobs)) or None, size)
        poll = None if self._reads is None else self._reads.needed.poll
        loop = JobLoop(pool, each_round=poll, has_room=lambda: True)
        try:
            # Queue all jobs at once, so that a busy store does not hold up the other stores' jobs.
            for event in loop.run(sent):
                is_lost = isinstance(event, JobLost) and event.again is not Again.NOTHING
                if is_lost and len(shared := _unwrap(own := event.job)) > 1:
                    # One file may kill its workers, which must not cost the others their checks.
                    for job in (each for each in shared if each.number not in self._results):
                        loop.submit(replace(own, job=job) if isinstance(own, StoreJob) else job)
                else:
                    self._handle(event)
        finally:
            self._listener.finished()
        return [self._results[number] for number in sorted(job.number for job in jobs)]

    def _handle(self, event: PoolEvent) -> None:
        worker, jobs = event.worker, _unwrap(event.job)
        if isinstance(event, JobLost | JobDone):
            reason = event.reason if isinstance(event, JobLost) else "it returned no result"
            for job in (each for each in jobs if each.number not in self._results):
                self._end(worker, job, self._lost(job, reason))
            return
        for position, message in event.event:
            job = jobs[position]
            if isinstance(message, JobStarted):
                self._listener.range_started(worker, as_range(job, self._is_raw))
            elif isinstance(message, JobAdvanced):
                self._listener.advanced(worker, message.kvs, message.plain_bytes)
            elif isinstance(message, JobResult) and job.number not in self._results:
                self._end(worker, job, message)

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


def _joined(jobs: Sequence[VerifyJob], workers: int) -> Iterator[VerifyJob | Checks]:
    """Join the checks of small files, because sending a job costs more than checking one."""
    step = max(1, min(_MOST_JOINED, len(jobs) // (_JOBS_PER_WORKER * max(1, workers))))
    small: list[CheckJob] = []
    for job in jobs:
        if (
            isinstance(job, CheckJob)
            and sum(e.size for e in job.files) * step <= _MOST_JOINED_BYTES
        ):
            small.append(job)
        else:
            yield job
    for first in range(0, len(small), step):
        yield Checks(small[0].storage, small[first : first + step])


def _unwrap(sent: _Sent) -> Sequence[VerifyJob]:
    job = sent.job if isinstance(sent, StoreJob) else sent
    return job.jobs if isinstance(job, Checks) else [job]


def _region_id(file_name: str) -> int:
    """Return the Region ID in a backup SST file's name, or 0 if the name has another format."""
    _, _, rest = file_name.partition("_")
    digits = rest.partition("_")[0]
    return int(digits) if digits.isdecimal() and len(digits) <= 20 else 0


def _expected_kvs(job: VerifyJob) -> int:
    return sum(file.total_kvs for file in _files(job))


def _files(job: VerifyJob) -> tuple[BackupFile, ...]:
    return job.files if isinstance(job, CheckJob) else job.segment.files
