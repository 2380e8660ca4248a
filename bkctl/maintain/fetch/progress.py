"""Count the files and bytes that a restore has processed, for progress reporting."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.keys import KeySet

if TYPE_CHECKING:
    from bkctl.maintain.fetch.download import PlannedFile
    from bkctl.repository.backupmeta.meta import BackupFile


class FetchProgress(Struct, frozen=True):
    """The progress of reading a backup: how many of its files and stored bytes have been read."""

    files: int
    total_files: int
    size: int
    total_size: int


Advance = Callable[[FetchProgress], None]
"""Receives the progress after each file; must not block."""


class FetchCounter:
    """Counts fetched files and their bytes, and reports the progress to `advance`."""

    def __init__(self, total_files: int, total_size: int, advance: Advance) -> None:
        self._advance = advance
        self._files = self._size = 0
        self._total_files, self._total_size = total_files, total_size

    def add(self, planned: PlannedFile) -> None:
        """Count a fetched file and report the progress."""
        self._files += 1
        self._size += planned.file.size
        self._advance(FetchProgress(self._files, self._total_files, self._size, self._total_size))


class ScanProgress:
    """Reports the progress of a key-ordered scan of a backup, in files and bytes.

    A file counts as done when the scan has passed its end key.
    """

    def __init__(self, files: Iterable[BackupFile], keys: KeySet, advance: Advance) -> None:
        """Set up progress reporting for a scan of a backup; `advance` receives the reports.

        `keys` are the key ranges that will be scanned. Files outside them are not counted.
        """
        read = [file for file in files if keys.meets(file.keys)]
        ends = sorted((file.keys.end_key or _AFTER_ALL_KEYS, file.size) for file in read)
        self._left, self._advance = deque(ends), advance
        self._files = self._size = 0
        self._total_files, self._total_size = len(ends), sum(size for _, size in ends)
        self.next_key = ends[0][0] if ends else _AFTER_ALL_KEYS
        """The first key at which another file is finished."""

    def reach(self, raw_key: bytes) -> None:
        """Record that the scan has reached `raw_key`, and report the progress.

        Backup files that end at or before this key now count as done.
        """
        while self._left and self._left[0][0] <= raw_key:
            self._size += self._left.popleft()[1]
            self._files += 1
        self.next_key = self._left[0][0] if self._left else _AFTER_ALL_KEYS
        self._advance(FetchProgress(self._files, self._total_files, self._size, self._total_size))


_AFTER_ALL_KEYS = b"\xff" * 32
