"""Run verification jobs in a worker process, which opens the storage and the store only once."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, CancelledError, DamagedBackupError, UsageError
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.replay.comparing.differences import ReplayCounts
from bkctl.process import bugs, heartbeat
from bkctl.process.shortage import describe_failure
from bkctl.repository.catalog.listing import open_backup
from bkctl.storage.base import DeniedError
from bkctl.storage.url import OpenedStorage, StorageSpec
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database
from bkctl.verify.against.compare_backup import compare_segment
from bkctl.verify.against.compare_chain import compare_chain
from bkctl.verify.against.replay_range import ReplayReader
from bkctl.verify.files.file import Finding, PairCheck
from bkctl.verify.jobs.messages import (
    CheckJob,
    CompareJob,
    JobAdvanced,
    JobResult,
    JobStarted,
    ReplayJob,
    VerifyEvent,
    VerifyJob,
)

_REPORT_SECONDS = 0.2

Emit = Callable[[VerifyEvent], None]


class _OpenedDatabase:
    """Caches the RocksDB store that a worker opened last, for comparing further key ranges."""

    def __init__(self) -> None:
        self._db_dir: Path | None = None
        self._database: Database | None = None

    def get(self, db_dir: Path, source: Path) -> Database:
        if self._database is None or self._db_dir != db_dir:
            self.close()
            self._database = open_database(db_dir, source)
            self._db_dir = db_dir
        return self._database

    def close(self) -> None:
        database, self._database = self._database, None
        if database is not None:
            database.close()


class _OpenedReplay:
    """Caches a worker's open backup chains and log backup, for comparing further key ranges."""

    def __init__(self) -> None:
        self._reader: ReplayReader | None = None

    def get(self, job: ReplayJob) -> ReplayReader:
        if self._reader is not None and self._reader.spec.token != job.spec.token:
            self._reader.close()
            self._reader = None
        self._reader = self._reader or ReplayReader(job.spec, job.storage, job.log)
        return self._reader


_replayed = _OpenedReplay()
_storage = OpenedStorage()
_database = _OpenedDatabase()


class _Meter:
    """Counts the records and bytes that a worker has verified, and reports them periodically.

    `advance` raises CancelledError if the verification has been cancelled.
    """

    def __init__(self, emit: Emit, cancelled: Callable[[], bool]) -> None:
        self._emit, self._cancelled = emit, cancelled
        self._reported_at = time.monotonic()
        self.kvs = self.plain_bytes = 0

    def advance(self, kvs: int, plain_bytes: int) -> None:
        self.kvs += kvs
        self.plain_bytes += plain_bytes
        if self._cancelled():
            raise CancelledError(0)
        now = time.monotonic()
        if now - self._reported_at >= _REPORT_SECONDS:
            self._reported_at = now
            self._emit(JobAdvanced(self.kvs, self.plain_bytes))


class Checks(Struct, frozen=True):
    """Several jobs for one worker. `storage` is adapted to its host, and replaces theirs."""

    storage: StorageSpec
    jobs: Sequence[CheckJob]


def run_verify_job(
    job: VerifyJob | Checks, emit: Callable[[Any], None], cancelled: Callable[[], bool]
) -> None:
    """Verify key ranges of a backup, or compare one with a store, in a worker process.

    `emit` receives lists of events, each with its job's position, because a message costs as much
    as a small file. A job has progress events and then, unless it is cancelled, one JobResult.
    """
    events: list[tuple[int, VerifyEvent]] = []
    sent_at = -_REPORT_SECONDS

    def report(position: int, event: VerifyEvent) -> None:
        nonlocal sent_at
        events.append((position, event))
        if (now := time.monotonic()) - sent_at >= _REPORT_SECONDS:
            emit(events.copy())
            events.clear()
            sent_at = now

    for position, each in enumerate(job.jobs if isinstance(job, Checks) else [job]):
        _run(replace(each, storage=job.storage), partial(report, position), cancelled)
    emit(events)
    gc.collect(0)


def _run(job: VerifyJob, emit: Emit, cancelled: Callable[[], bool]) -> None:
    # Reference counting frees everything that the hot loop allocates, so cyclic GC only costs time.
    gc.disable()
    emit(JobStarted())
    meter = _Meter(emit, cancelled)
    try:
        if isinstance(job, CheckJob):
            keys = job.files[0].keys
            with bugs.in_range(keys.start_key, keys.end_key):
                result = _check(job, meter)
        else:
            with bugs.in_range(job.segment.start_key, job.segment.end_key):
                result = _replay(job, meter) if isinstance(job, ReplayJob) else _compare(job, meter)
    except CancelledError:
        return
    except BkctlError as e:
        result = JobResult(
            error=str(e) if e.kind == "other" else f"{e.kind}: {e}",
            is_denied=isinstance(e, DeniedError) and isinstance(job, CheckJob),
        )
    except (OSError, MemoryError) as e:
        result = JobResult(error=describe_failure(e))
    emit(result)


def _check(job: CheckJob, meter: _Meter) -> JobResult:
    backup_dir = open_backup(_storage.get(job.storage), job.name)
    check = PairCheck(
        backup_dir,
        job.files,
        is_raw=job.is_raw,
        deep=job.deep,
        advance=meter.advance,
        cipher=job.cipher,
        api_version=job.api_version,
    )
    findings = tuple(check.run())
    return JobResult(findings, check.checked_bytes, meter.kvs, meter.plain_bytes)


def _compare(job: CompareJob, meter: _Meter) -> JobResult:
    storage = _storage.get(job.storage)
    heartbeat.note(str(job.source))
    database = _database.get(job.db_dir, job.source)
    how = database, job.snapshot, meter.advance, job.cipher
    if (chain := job.segment.chain) is not None:
        found = compare_chain(job.segment, chain, partial(open_backup, storage), *how)
    else:
        found = compare_segment(job.segment, open_backup(storage, job.name), *how)
    return JobResult(
        found.findings,
        0,
        meter.kvs,
        meter.plain_bytes,
        differing=found.total,
        differences=found.first,
        last_difference=found.last,
        causes=found.causes,
    )


def _replay(job: ReplayJob, meter: _Meter) -> JobResult:
    def compare(reader: ReplayReader) -> ReplayCounts:
        if job.store is None:
            return reader.compare_with_backup(job.keys, job.certainty, meter.advance)
        heartbeat.note(str(job.store[1]))
        database = _database.get(*job.store)
        return reader.compare_with_store(database, job.keys, job.certainty, meter.advance)

    log_damage = ""
    try:
        try:
            counts = compare(_replayed.get(job))
        except DamagedLogError as e:
            # The rest of the log shows which rows the damage costs.
            log_damage, meter.kvs, meter.plain_bytes = str(e), 0, 0
            counts = compare(_replayed.get(job).salvaging())
    except DamagedBackupError as e:
        return JobResult((Finding("some keys were not compared", None, str(e)),))
    except UsageError as e:
        return JobResult(obstacle=str(e))
    return JobResult((), 0, meter.kvs, meter.plain_bytes, replayed=counts, log_damage=log_damage)
