"""Find and open a store's write-ahead log (WAL) files; `wal_checks` validates them."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import SourceError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import exists, is_symlink, list_names, retried
from bkctl.process.files.small import open_regular
from bkctl.process.host.host_errors import read_failure

# How far the number of a new WAL file may be from the next file number in the MANIFEST. Beyond it,
# a file is missed, which either ends the WAL a moment earlier or is reported as a gap.
_MARGIN, _MAX_LEAD = 64, 4096


class OpenLog(Struct, frozen=True):
    """An open WAL file of the store; the snapshot uses its first `size` bytes."""

    number: int
    path: Path
    descriptor: int
    size: int


class HeldLogs:
    """Keeps the live WAL files of a possibly running store open, and finds the ones that it adds.

    Listing a large directory takes long. It is done once, by `open_listed`. Afterwards, `open_new`
    tries the numbers that RocksDB can have given to a new file since then. All methods raise
    SourceError if a file cannot be read.
    """

    def __init__(self, folder: Path, configured: Path | None = None) -> None:
        """Prepare to open the WAL in `folder`, or in the directory `configured` in OPTIONS."""
        self.folder = self._default = folder
        self._configured = configured
        self._logs: dict[int, OpenLog] = {}
        self._complete: set[int] = set()
        self._first_new = self._highest = 0

    def open_listed(self, min_number: int, next_file: int, highest_sst: int) -> None:
        """Open the files in the directory that are numbered `min_number` or higher.

        `next_file` is the MANIFEST's next file number from before this call, and `highest_sst` is
        the highest number of an SST file on disk.
        """
        try:
            if self._configured is not None:
                self.folder = choose_wal_dir(self._default, self._configured, min_number)
            numbers = _live_numbers(self.folder, min_number)
        except OSError as e:
            raise read_failure(f"{e.filename}:", e) from None
        self._open(numbers)
        self._first_new = next_file - _MARGIN
        self._highest = min(max([highest_sst, *numbers]), next_file + _MAX_LEAD)

    def open_new(self, min_number: int, next_file: int) -> None:
        """Open the WAL files added since the last call, and close those below `min_number`.

        `min_number` (the oldest needed WAL file) and `next_file` (RocksDB's next file number) must
        come from the MANIFEST as it was just before this call.
        """
        for number in [number for number in self._logs if number < min_number]:
            self._close(number)
        last, prefix = max(next_file, self._highest) + _MARGIN, f"{self.folder}/"
        # From the newest down, so that finding a file implies finding all older ones.
        numbers = range(last, max(self._first_new, min_number) - 1, -1)
        try:
            self._open([n for n in numbers if exists(f"{prefix}{n:06}.log")])
        except OSError as e:
            raise read_failure(f"{e.filename}:", e) from None
        self._first_new = next_file - _MARGIN

    def measure(self) -> tuple[OpenLog, ...]:
        """Return the files with their current sizes, oldest first.

        A WAL file is complete once a newer one exists, so the result is a prefix of all writes.
        """
        # RocksDB 6 deletes files without always recording that in the MANIFEST.
        while self._logs and not is_in_place(self._logs[oldest := min(self._logs)]):
            self._close(oldest)
        numbers = sorted(self._logs)
        for number in self._logs.keys() - self._complete:
            log = self._logs[number]
            self._logs[number] = replace(log, size=retried(os.fstat, log.descriptor).st_size)
        self._complete = set(numbers[:-1])
        return tuple(self._logs[number] for number in numbers)

    def close(self) -> None:
        """Close all files; safe to call twice."""
        while self._logs:
            self._close(next(iter(self._logs)))

    def _open(self, numbers: Iterable[int]) -> None:
        for number in set(numbers) - self._logs.keys():
            path = self.folder / f"{number:06}.log"
            try:
                self._logs[number] = OpenLog(number, path, open_regular(path), 0)
            except OSError as e:
                # A file that was just deleted is obsolete, or leaves a gap that is reported.
                if not isinstance(e, FileNotFoundError) or is_symlink(path):
                    raise read_failure(f"{path}:", e) from None

    def _close(self, number: int) -> None:
        close_descriptor(self._logs.pop(number).descriptor)
        self._complete.discard(number)


def is_in_place(log: OpenLog) -> bool:
    """Return whether an open WAL file has been neither deleted nor renamed for reuse."""
    try:
        log.path.stat()
    except FileNotFoundError:
        return False
    except OSError as e:
        raise read_failure(f"{log.path}:", e) from None
    return True


def choose_wal_dir(db_dir: Path, configured: Path, min_number: int) -> Path:
    """Return the directory with the live WAL files: `db_dir`, or `configured` from OPTIONS.

    Raise SourceError if both contain non-empty live WAL files.
    """
    in_db_dir, in_configured = (
        _with_records(folder, min_number) for folder in (db_dir, configured)
    )
    if in_db_dir and in_configured:
        raise SourceError(
            f"{db_dir}: found live write-ahead logs both in this directory ({in_db_dir[0]}) and "
            f"in {configured} ({in_configured[0]}), which the OPTIONS file names; specify the "
            "correct directory with --wal-dir"
        )
    return (
        configured
        if in_configured or (not in_db_dir and _live_numbers(configured, min_number))
        else db_dir
    )


def _with_records(folder: Path, min_number: int) -> list[str]:
    names = [f"{number:06}.log" for number in sorted(_live_numbers(folder, min_number))]
    return [name for name in names if _size(folder / name)]


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # A running store has just deleted it.
        return 0


def _live_numbers(folder: Path, min_number: int) -> list[int]:
    return [number for number in file_numbers(folder, "log") if number >= min_number]


def file_numbers(folder: Path, extension: str) -> list[int]:
    """Return the numbers of the files in `folder` with an extension; raise OSError on failure."""
    matches = map(re.compile(rf"([0-9]+)\.{extension}").fullmatch, list_names(folder))
    return [int(match[1]) for match in matches if match]


def matching_files(folder: Path, pattern: str) -> list[Path]:
    """Return the paths in `folder` that match a pattern. Unlike `Path.glob`, raise any OSError."""
    return [folder / name for name in fnmatch.filter(list_names(folder), pattern)]
