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

    Ranges can share a file. Each counts as an equal part of its bytes.
    """

    def __init__(self, step: str, ranges: Iterable[Mapping[Any, int]], advance: Advance) -> None:
        self._users, sizes, self._ranges = Counter[object](), dict[object, int](), 0
        for files in ranges:
            self._users.update(files.keys())
            sizes.update(files)
            self._ranges += 1
        self._left, self._advance, self._done = self._users.copy(), advance, 0
        self._progress = FetchProgress(0, len(sizes), 0, sum(sizes.values()), step, 0.0)
        advance(self._progress)

    def add(self, files: Mapping[Any, int]) -> None:
        """Count one of the ranges as done."""
        before, self._done = self._progress, self._done + 1
        count, size = before.files, before.size
        for name, own in files.items():
            users, left = self._users[name], self._left[name] - 1
            self._left[name], count = left, count + (not left)
            size += own * (left + 1) // users - own * left // users
        total = before.total_size + RANGE_COST * self._ranges
        share = (size + RANGE_COST * self._done) / total
        self._progress = replace(before, files=count, size=size, share=share)
        self._advance(self._progress)
