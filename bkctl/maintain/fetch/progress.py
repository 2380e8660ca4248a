"""Count the files and bytes that a restore or a copy has processed, for progress reporting."""

from __future__ import annotations

import threading
from collections.abc import Callable

from msgspec import Struct


class FetchProgress(Struct, frozen=True):
    """The progress of reading a backup: how many of its files and stored bytes have been read."""

    files: int
    total_files: int
    size: int
    total_size: int


Advance = Callable[[FetchProgress], None]
"""Receives the progress after each file; must not block."""


class FileCounter:
    """Counts finished files and their bytes, from any thread, and reports them to `advance`."""

    def __init__(self, total_files: int, total_size: int, advance: Advance) -> None:
        self._advance, self._lock = advance, threading.Lock()
        self._progress = FetchProgress(0, total_files, 0, total_size)

    def add(self, *sizes: int) -> None:
        """Count files of these sizes, and report the progress once.

        The totals grow if they are exceeded, as by a log backup that grows during a copy.
        """
        with self._lock:
            before = self._progress
            files, size = before.files + len(sizes), before.size + sum(sizes)
            self._progress = FetchProgress(
                files, max(files, before.total_files), size, max(size, before.total_size)
            )
            self._advance(self._progress)
