"""Runs the subprocesses of a restore: workers that validate SST files, and the store builder.

RocksDB runs only in the builder and receives files after they have been validated. A malformed file
can therefore crash only a subprocess, and the error names the file.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import BkctlError, CancelledError, CorruptionError, WorkerDiedError, seen_from
from bkctl.maintain.fetch.download import FetchMethod, FetchSettings, ReadyFile
from bkctl.process import bugs, heartbeat
from bkctl.process.files.reads import exists
from bkctl.process.shortage import describe_failure
from bkctl.process.workers.job_loop import JobLoop
from bkctl.process.workers.pool import Emitted, JobLost, PoolEvent, WorkerPool
from bkctl.restore.gc_fences import clear_fences, has_fences
from bkctl.sst.check.validation import validate_sst
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from bkctl.storage.scratch import open_scratch
from bkctl.store.build.create_process import NamedFile, StoreBuilder
from bkctl.verify.files.file import Finding

if TYPE_CHECKING:
    from typing import Self

    from bkctl.codec.encryption.cipher import Cipher


_FILES_AT_ONCE = 512
_JOB_BYTES = 8 << 20
_JOB_SECONDS = 0.05
PRELOAD = "bkctl.sst.check.validation"

OnRecords = Callable[[ByteStrings, ByteStrings], None]


class ValidatingStoreBuilder:
    """A context manager that validates fetched SST files, and builds a RocksDB store from them.

    It also clears their GC fences, even if the settings turn verification off.
    """

    def __init__(self, fetching: FetchSettings) -> None:
        """Start the worker processes now, because forking is safe only before threads exist."""
        self._builder = StoreBuilder()
        self._checks = WorkerPool(run_check, preload=PRELOAD)
        self._validates = fetching.verify
        self._checks.start_ahead(fetching.jobs)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._checks.terminate()
        self._builder.__exit__(*error)

    def validate_files(
        self, fetched: Iterable[ReadyFile], on_done: Callable[[int], None]
    ) -> list[ReadyFile]:
        """Validate SST files in worker processes as they are fetched, and return them in order.

        A corrupt file is returned with its `finding` set. `on_done` receives the size of each
        finished file. Raise WorkerDiedError if a file cannot be checked.
        """
        ready: list[ReadyFile] = []
        loop = JobLoop(self._checks)
        # Files that come in quick succession go to a worker together.
        waiting: list[FetchedFile] = []
        size, submitted_at = 0, time.monotonic()
        for file in fetched:
            ready.append(file)
            if (own := _to_check(file, len(ready) - 1, validates=self._validates)) is None:
                on_done(file.planned.file.size)
                continue
            waiting.append(own)
            size += file.planned.file.size
            if size >= _JOB_BYTES or time.monotonic() - submitted_at >= _JOB_SECONDS:
                # Downloads do not wait for a free worker.
                loop.submit(CheckFiles(tuple(waiting)))
                self._record_results(loop.poll(), ready, on_done)
                waiting, size, submitted_at = [], 0, time.monotonic()
        if waiting:
            loop.submit(CheckFiles(tuple(waiting)))
        self._record_results(loop.run(), ready, on_done)
        return ready

    @staticmethod
    def _record_results(
        events: Iterable[PoolEvent], ready: list[ReadyFile], on_done: Callable[[int], None]
    ) -> None:
        for event in events:
            if isinstance(event, JobLost):
                raise WorkerDiedError(f"cannot validate the fetched SST files: {event.reason}")
            if isinstance(event, Emitted):
                outcome: CheckOutcome = event.event
                ready[outcome.file.number] = _with_outcome(ready[outcome.file.number], outcome)
            else:
                for file in event.job.files:
                    on_done(ready[file.number].planned.file.size)

    def build(self, ready: Sequence[ReadyFile], db_dir: Path) -> tuple[Finding, ...]:
        """Create a RocksDB store in `db_dir`, and ingest the SST files, oldest backup first.

        Return a finding for each corrupt file, or an empty tuple on success. Raise StorageError if
        the store cannot be written, and WorkerDiedError if the builder subprocess dies.
        """
        families = sorted({file.planned.family for file in ready})
        try:
            self._builder.make(db_dir, families)
            for family, files in _batches(ready):
                for first in range(0, len(files), _FILES_AT_ONCE):
                    refused = self._builder.ingest(family, files[first : first + _FILES_AT_ONCE])
                    if refused is not None:
                        return (Finding(refused.shown_name, None, refused.what),)
            self._builder.finish()
        except CorruptionError as e:
            if findings := tuple(_find_corrupt_files(ready)):
                return findings
            # RocksDB also crashes if an allocation fails.
            raise WorkerDiedError(f"{e}, although the files are valid") from None
        return ()


def _find_corrupt_files(ready: Sequence[ReadyFile]) -> Iterator[Finding]:
    """Find the corrupt SST files after RocksDB has failed to ingest them.

    Validate each fetched file, and yield the name and the problem of each corrupt one.
    """
    for file in ready:
        if file.path is None or not exists(file.path):
            continue
        name = file.planned.shown_name
        try:
            with FileReader(file.path) as reader:
                validate_sst(reader, name)
        except CorruptionError as e:
            yield Finding(name, None, seen_from(e, name))


def _batches(ready: Sequence[ReadyFile]) -> Iterator[tuple[str, list[NamedFile]]]:
    """Group the SST files by backup and column family.

    `ready` must already be sorted by backup and column family.
    """

    def place(file: ReadyFile) -> tuple[str, str]:
        return file.planned.backup, file.planned.family

    for (_, family), files in groupby(ready, place):
        yield (
            family,
            [NamedFile(file.planned.shown_name, file.path) for file in files if file.path],
        )


class FetchedFile(Struct, frozen=True):
    """A fetched SST file; `number` is its position among the files being restored."""

    number: int
    shown_name: str
    path: Path
    validates: bool = True
    has_write_records: bool = False
    cipher: Cipher | None = None


class CheckFiles(Struct, frozen=True):
    """A worker job that validates fetched SST files before RocksDB opens them.

    A matching SHA-256 is not enough, because an attacker could have forged both the file and its
    hash in backupmeta.
    """

    files: tuple[FetchedFile, ...]


class CheckOutcome(Struct, frozen=True):
    """A worker's report that a fetched SST file did not pass validation, or was rewritten.

    If the file is corrupt, `what` describes the corruption. If it could not be checked at all,
    `error` gives the reason. With neither, its GC fences were cleared.
    """

    file: FetchedFile
    what: str = ""
    error: str = ""


def run_check(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Validate a batch of fetched SST files (`job.files`) in a worker process.

    `emit` receives a report for each file that is corrupt, rewritten or cannot be checked.
    """

    def advance(size: int) -> None:
        if cancelled():
            raise CancelledError(0)

    with contextlib.suppress(CancelledError):
        for file in job.files:
            with bugs.working_on(file.shown_name):
                outcome = _check(file, advance)
            if outcome is not None:
                emit(outcome)


def validated(ready: ReadyFile, on_records: OnRecords, *, validates: bool) -> ReadyFile:
    """Validate an SST file in this process, clear its GC fences, and return the file.

    `on_records` receives all its records, unless the result has a finding.
    """
    if ready.path is None:
        return ready
    planned = ready.planned
    file = FetchedFile(
        0, planned.shown_name, ready.path, validates, planned.has_write_records, ready.cipher
    )
    outcome = _check(file, lambda size: heartbeat.beat(), on_records)
    return ready if outcome is None else _with_outcome(ready, outcome)


def _to_check(ready: ReadyFile, number: int, *, validates: bool) -> FetchedFile | None:
    planned = ready.planned
    if ready.path is None or not (validates or planned.has_write_records):
        return None
    return FetchedFile(number, planned.shown_name, ready.path, validates, planned.has_write_records)


def _with_outcome(ready: ReadyFile, outcome: CheckOutcome) -> ReadyFile:
    name = outcome.file.shown_name
    if outcome.error:
        raise WorkerDiedError(f"{name}: cannot validate this SST file: {outcome.error}")
    if outcome.what:
        return replace(ready, path=None, finding=Finding(name, None, outcome.what))
    return replace(ready, how=FetchMethod.REWRITTEN)


def _check(
    file: FetchedFile, advance: Callable[[int], None], on_records: OnRecords | None = None
) -> CheckOutcome | None:
    heartbeat.note(file.shown_name)
    is_fenced = False

    def look_at(keys: ByteStrings, values: ByteStrings) -> None:
        nonlocal is_fenced
        is_fenced = is_fenced or (file.has_write_records and has_fences(values))
        if on_records is not None and len(keys):
            on_records(keys, values)

    try:
        with open_scratch(file.path, file.cipher) as reader:
            if file.validates:
                validate_sst(reader, file.shown_name, advance, lambda e: look_at(e.keys, e.values))
            else:
                # The user has turned the check off, so damage matters only to `on_records`.
                with (
                    contextlib.nullcontext() if on_records else contextlib.suppress(CorruptionError)
                ):
                    for keys, values in record_columns(SstReader(reader, file.shown_name)):
                        advance(0)
                        look_at(keys, values)
        if is_fenced:
            clear_fences(file.path, file.shown_name, lambda: advance(0), file.cipher)
            return CheckOutcome(file)
    except CancelledError:
        raise
    except CorruptionError as e:
        return CheckOutcome(file, what=seen_from(e, file.shown_name))
    except (BkctlError, MemoryError) as e:
        return CheckOutcome(
            file, error=describe_failure(e) if isinstance(e, MemoryError) else str(e)
        )
    return None
