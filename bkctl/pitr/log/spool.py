"""Download the parts of a log backup once, in large and concurrent requests, into a local file.

A data file interleaves the parts of all tables, so neighbouring parts are fetched together. They
stay compressed and encrypted as they are stored. Nothing is checked here: a part that is missing or
cut short is not recorded, and its reader reports that.
"""

from __future__ import annotations

import os
import threading
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, pairwise
from operator import itemgetter
from pathlib import Path

from bkctl.process.folders import temp_file_errors
from bkctl.process.host.temp_space import require_temp_space
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.base import REQUEST_BYTES, NotFoundError, RandomReader, map_concurrently

Extent = tuple[str, int, int]
"""The path of a data file, and the start and the end of some of its bytes."""
Span = tuple[int, int]
Progress = Callable[[int, int, int, int], None]
"""Receives the numbers of finished and of all files, and then the same for their bytes."""

# A request's headers are about as large as the first gap, and its latency is worth the second.
_FREE_GAP, _LONGEST_GAP = 1 << 10, 1 << 20


def joined(spans: Iterable[Span]) -> list[Span]:
    """Join the byte ranges of one file across the smallest gaps, which may double their size."""
    ordered = sorted(spans)
    allowed, longest = sum(end - start for start, end in ordered), _FREE_GAP
    gaps = sorted(after[0] - before[1] for before, after in pairwise(ordered))
    for gap, equal in groupby(each for each in gaps if _FREE_GAP < each <= _LONGEST_GAP):
        if (allowed := allowed - sum(equal)) >= 0:
            longest = gap
    runs: list[Span] = []
    for start, end in ordered:
        if runs and start - runs[-1][1] <= longest:
            runs[-1] = runs[-1][0], max(end, runs[-1][1])
        else:
            runs.append((start, end))
    return runs


class Spool:
    """Copies of byte ranges of a log's data files, in the new file `path`."""

    def __init__(self, backup_dir: BackupDir, path: Path) -> None:
        self._backup_dir, self.path = backup_dir, path
        # For each data file, the starts and ends of its copied ranges, and their places in `path`.
        self._copies: dict[str, tuple[array[int], ...]] = {}
        self._size, self._lock = 0, threading.Lock()
        with temp_file_errors(path.parent):
            path.touch(0o600)

    def find(self, name: str, start: int, end: int) -> int | None:
        """Return where some bytes of a data file are in the spool, or None if they are not."""
        with self._lock:
            starts, ends, places = self._copies.get(name) or ((), (), ())
            at = bisect_right(starts, start) - 1
            return places[at] + start - starts[at] if at >= 0 and end <= ends[at] else None

    def fetch(
        self, extents: Callable[[], Iterable[Extent]], progress: Progress | None = None
    ) -> None:
        """Download what is missing of the `extents`, which come file by file.

        Raise TempSpaceError first if that does not fit.
        """
        sizes = [_size_of(runs) for _, runs in self._missing(extents())]
        if not sizes:
            return
        total, done = sum(sizes), [0, 0]
        purpose = f"{self._backup_dir.where}: apart from its result, reading the log backup"
        with temp_file_errors(self.path.parent):
            require_temp_space(self.path.parent, total, purpose)

        def download(file: tuple[str, list[Span]]) -> None:
            with suppress(NotFoundError):
                self._download(*file)
            with self._lock:
                done[:] = done[0] + 1, done[1] + _size_of(file[1])
                if progress is not None:
                    progress(done[0], len(sizes), done[1], total)

        map_concurrently(download, self._missing(extents()))

    def _missing(self, extents: Iterable[Extent]) -> Iterator[tuple[str, list[Span]]]:
        for name, own in groupby(extents, itemgetter(0)):
            is_new = name not in self._copies
            if runs := joined(each[1:] for each in own if is_new or self.find(*each) is None):
                yield name, runs

    def _download(self, name: str, runs: Sequence[Span]) -> None:
        with self._backup_dir.open_file(name) as file:
            for start, wanted_end in runs:
                if (end := min(wanted_end, file.size)) <= start:
                    return
                with self._lock:
                    place, self._size = self._size, self._size + end - start
                file.expect(0, 0)  # A guess would download bytes that nobody needs.
                for at in range(start, end, REQUEST_BYTES):
                    data = file.read_at(at, min(REQUEST_BYTES, end - at))
                    with temp_file_errors(self.path.parent), self.path.open("r+b") as spool:
                        spool.seek(place + at - start, os.SEEK_SET)
                        spool.write(data)
                self._record(name, start, end, place)

    def _record(self, name: str, start: int, end: int, place: int) -> None:
        """Add a copied range, in place of the earlier ones that it includes."""
        with self._lock:
            copies = self._copies.setdefault(name, tuple(array("q") for _ in range(3)))
            first = bisect_left(copies[0], start)
            last = max(first, bisect_right(copies[1], end))
            for column, value in zip(copies, (start, end, place), strict=True):
                column[first:last] = array("q", [value])


class Section(RandomReader):
    """The `size` bytes of an open file from `start` on."""

    def __init__(self, file: RandomReader | FileReader, start: int, size: int) -> None:
        self._file, self._start, self._size = file, start, size

    @property
    def size(self) -> int:
        """The section's length in bytes."""
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        return self._file.read_at(self._start + offset, self._available(offset, length))


def _size_of(spans: Iterable[Span]) -> int:
    return sum(end - start for start, end in spans)
