"""Count the files and bytes that a restore or a copy has processed, for progress reporting."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

RANGE_COST = 2 << 20
"""The bytes that take about as long as the fixed work for one Region."""


class FetchProgress(Struct, frozen=True):
    """The progress of reading a backup: how many of its files and stored bytes have been read.

    `step` names one of several passes. `share` is the finished part of its work, if the bytes do
    not show that.
    """

    files: int
    total_files: int
    size: int
    total_size: int
    step: str = ""
    share: float | None = None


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


def as_step(step: str, advance: Advance, share: Callable[[], float]) -> Advance:
    """Return a function that reports to `advance` the progress of one of several passes."""
    return lambda progress: advance(replace(progress, step=step, share=share()))


class RangeCounter:
    """Reports the progress of a pass over key ranges, each given by the sizes of its files.

    Ranges can share a file, which is done with the last of them.
    """

    def __init__(self, step: str, ranges: Iterable[Mapping[Any, int]], advance: Advance) -> None:
        self._users, sizes, self._done, self._total = Counter[object](), dict[object, int](), 0.0, 0
        for files in ranges:
            self._users.update(files.keys())
            sizes.update(files)
            self._total += RANGE_COST
        self._total += sum(sizes.values())
        self._left = self._users.copy()
        advance = as_step(step, advance, lambda: self._done / max(1, self._total))
        self._files = FileCounter(len(sizes), sum(sizes.values()), advance)
        self._files.add()

    def add(self, files: Mapping[Any, int]) -> None:
        """Count one of the ranges as done."""
        self._left.subtract(files.keys())
        self._done += RANGE_COST + sum(size / self._users[name] for name, size in files.items())
        self._files.add(*(size for name, size in files.items() if not self._left[name]))
