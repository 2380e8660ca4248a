"""The processes of one restore: some look through the files, and one makes the store of them.

RocksDB is in that one only, and gets no file that was not looked through before: whatever the
files hold, what ends is a helper, and an error names the file.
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

from bkctl.errors import BkctlError, CancelledError, CorruptionError, WorkerDiedError
from bkctl.maintain.check.file import Finding
from bkctl.maintain.fetch.download import PlannedFile, ReadyFile
from bkctl.process import heartbeat
from bkctl.process.pool import Emitted, JobLost, WorkerPool
from bkctl.process.shortage import what_failed
from bkctl.sst.check.validation import check_sound
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.build.create_process import NamedFile, StoreBuilder

if TYPE_CHECKING:
    from typing_extensions import Self

_FILES_AT_ONCE = 512
_JOB_BYTES = 8 << 20
_JOB_SECONDS = 0.05
_POLL_SECONDS = 0.5
PRELOAD = "bkctl.sst.check.validation"


class Inspection:
    """A context manager; with `jobs` of 0, files are taken in without being looked through."""

    def __init__(self, jobs: int) -> None:
        """Start the processes now, while they can be forked: before there are threads."""
        self._checks = WorkerPool(run_check, preload=PRELOAD)
        self._looks = jobs > 0
        self._checks.start_ahead(jobs)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._checks.terminate()

    def look_through(
        self, fetched: Iterable[ReadyFile], told: Callable[[PlannedFile], None]
    ) -> list[ReadyFile]:
        """Take all files, as they come, and give them in that order; unsound ones have findings.

        `told` is called for each that is done. Raises WorkerDiedError where one cannot be looked
        through.
        """
        ready: list[ReadyFile] = []
        # Files that come in quick succession go to a worker together.
        waiting: list[FetchedFile] = []
        size, given = 0, time.monotonic()
        for file in fetched:
            ready.append(file)
            if not self._looks or file.path is None:
                told(file.planned)
                continue
            waiting.append(FetchedFile(len(ready) - 1, file.planned.shown_name, file.path))
            size += file.planned.file.size
            if size >= _JOB_BYTES or time.monotonic() - given >= _JOB_SECONDS:
                self._checks.submit(CheckFiles(tuple(waiting)))
                self._take(ready, told, 0)
                waiting, size, given = [], 0, time.monotonic()
        if waiting:
            self._checks.submit(CheckFiles(tuple(waiting)))
        while self._checks.busy:
            self._take(ready, told, _POLL_SECONDS)
        return ready

    def _take(
        self, ready: list[ReadyFile], told: Callable[[PlannedFile], None], timeout: float
    ) -> None:
        for event in self._checks.wait(timeout):
            if isinstance(event, JobLost):
                raise WorkerDiedError(f"looking through fetched files failed: {event.reason}")
            if isinstance(event, Emitted):
                unsound: Unsound = event.event
                name, number = unsound.file.shown_name, unsound.file.number
                if unsound.error:
                    raise WorkerDiedError(f"{name}: {unsound.error}")
                finding = Finding(name, None, unsound.what)
                ready[number] = replace(ready[number], path=None, finding=finding)
            else:
                for file in event.job.files:
                    told(ready[file.number].planned)


class Workshop(Inspection):
    """An inspection, and a process that makes the store."""

    def __init__(self, jobs: int) -> None:
        self._builder = StoreBuilder()
        super().__init__(jobs)

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        self._builder.__exit__(*error)

    def build(self, ready: Sequence[ReadyFile], db_dir: Path) -> tuple[Finding, ...]:
        """Make the store of the files, oldest backup first; what RocksDB finds wrong.

        Raises StorageError where there is no room for it, WorkerDiedError.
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
            name, _, what = str(e).partition(": ")
            return tuple(_unsound(ready)) or (Finding(name, None, what),)
        return ()


def _unsound(ready: Sequence[ReadyFile]) -> Iterator[Finding]:
    """Which files RocksDB should not have been given, where they were not looked through."""
    for file in ready:
        if file.path is None or not file.path.exists():
            continue
        name = file.planned.shown_name
        try:
            with FileReader(file.path) as reader:
                check_sound(reader, name)
        except CorruptionError as e:
            yield Finding(name, None, str(e).removeprefix(f"{name}: "))


def _batches(ready: Sequence[ReadyFile]) -> Iterator[tuple[str, list[NamedFile]]]:
    """The files of each backup's families; they come ordered by both."""

    def place(file: ReadyFile) -> tuple[str, str]:
        return file.planned.shown_name.split("/", 1)[0], file.planned.family

    for (_, family), files in groupby(ready, place):
        yield (
            family,
            [NamedFile(file.planned.shown_name, file.path) for file in files if file.path],
        )


class FetchedFile(Struct, frozen=True):
    """The file at `path`, number `number` of those to restore."""

    number: int
    shown_name: str
    path: Path


class CheckFiles(Struct, frozen=True):
    """Look through fetched files in a worker, before RocksDB is given them.

    A file's hash only says that it is the one that backupmeta means, and both may be made by
    someone who means harm.
    """

    files: tuple[FetchedFile, ...]


class Unsound(Struct, frozen=True):
    """A file that RocksDB cannot be given, and why; or `error`: that could not be found out."""

    file: FetchedFile
    what: str = ""
    error: str = ""


def run_check(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Do one CheckFiles in a worker; it tells of those that are Unsound, unless it is cancelled."""

    def advance(size: int) -> None:
        if cancelled():
            raise CancelledError(0)

    with contextlib.suppress(CancelledError):
        for file in job.files:
            if (unsound := _check(file, advance)) is not None:
                emit(unsound)


def _check(file: FetchedFile, advance: Callable[[int], None]) -> Unsound | None:
    heartbeat.note(file.shown_name)
    try:
        with FileReader(file.path) as reader:
            check_sound(reader, file.shown_name, advance)
    except CancelledError:
        raise
    except CorruptionError as e:
        return Unsound(file, what=str(e).removeprefix(f"{file.shown_name}: "))
    except (BkctlError, MemoryError) as e:
        return Unsound(file, error=what_failed(e) if isinstance(e, MemoryError) else str(e))
    return None
