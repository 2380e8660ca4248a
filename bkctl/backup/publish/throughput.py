"""Record a run's throughput over time and its slowest ranges, in a few kilobytes, for the report.

A range reports its byte count periodically and when it is saved. The new bytes are spread over the
time since its previous report.

When a run outlasts the available time steps, adjacent steps are merged and the step length doubles.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from bkctl.process.events import DoneRange, JobRange, Listener
from bkctl.repository.backup_dir.report_throughput import Pace, RangeTimings, SlowRange

_FIRST_STEP = 0.25
_MOST_STEPS = 120
_MOST_SLOW = 10


class PaceNotes(Listener):
    """A progress listener that records a backup's throughput over time and its slowest key ranges.

    `clock` returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._started_at = clock, clock()
        self._step = _FIRST_STEP
        self._read: list[int] = []
        self._slowest: list[SlowRange] = []
        # For each unfinished range, by start key: the bytes counted so far, and when.
        self._counted: dict[bytes, tuple[int, float]] = {}
        self._range_by_worker: dict[int, bytes] = {}

    @property
    def pace(self) -> Pace:
        """The throughput and the slowest ranges recorded so far."""
        return Pace(self._step, tuple(self._read), tuple(self._slowest))

    def range_started(self, worker: int, backup_range: JobRange) -> None:
        place = self._range_by_worker[worker] = backup_range.raw_start_key
        # A retried range keeps the bytes that were already counted.
        self._counted[place] = self._counted.get(place, (0, 0.0))[0], self._elapsed

    def advanced(self, worker: int, kvs: int, plain_bytes: int) -> None:
        if (place := self._range_by_worker.get(worker)) is not None:
            self._counted[place] = self._note(place, plain_bytes), self._elapsed

    def range_done(self, worker: int, done: DoneRange) -> None:
        place = done.backup_range.raw_start_key
        self._note(place, done.plain_bytes)
        self._counted.pop(place, None)
        if done.seconds is None:
            return
        seconds = done.seconds.scan + done.seconds.save
        if len(self._slowest) == _MOST_SLOW and seconds <= self._slowest[-1].seconds:
            return
        brange = done.backup_range
        slow = SlowRange(
            brange.region.id,
            brange.raw_start_key,
            brange.raw_end_key,
            done.count,
            RangeTimings(round(done.seconds.scan, 3), round(done.seconds.save, 3)),
            done.kvs,
            done.plain_bytes,
        )
        self._slowest.append(slow)
        self._slowest.sort(key=lambda each: -each.seconds)
        del self._slowest[_MOST_SLOW:]

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        self._counted.pop(backup_range.raw_start_key, None)

    @property
    def _elapsed(self) -> float:
        return self._clock() - self._started_at

    def _note(self, place: bytes, plain_bytes: int) -> int:
        """Add a key range's progress to the throughput history, and return its bytes read so far.

        `place` is the range's start key. `plain_bytes` is the running total of uncompressed bytes
        that the worker reported. A total that is lower than an earlier one is ignored.
        """
        now = self._elapsed
        counted, since = self._counted.get(place, (0, now))
        if plain_bytes > counted:
            self._spread(plain_bytes - counted, since, now)
        return max(plain_bytes, counted)

    def _spread(self, plain_bytes: int, since: float, now: float) -> None:
        while now >= self._step * _MOST_STEPS:
            self._step *= 2
            pairs = range(0, len(self._read), 2)
            self._read = [sum(self._read[place : place + 2]) for place in pairs]
        first, last = int(since / self._step), int(now / self._step)
        self._read += [0] * (last + 1 - len(self._read))
        left = plain_bytes
        for place in range(first, last):
            within = (place + 1) * self._step - max(since, place * self._step)
            share = int(plain_bytes * within / (now - since))
            self._read[place] += share
            left -= share
        self._read[last] += left
