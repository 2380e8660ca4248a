"""Notes how fast a run goes, for its report; never more than a few kilobytes.

What a range brings is told now and then, and when it is saved: it counts for the time since it was
told of last.

Where a run is longer than there are steps for, two steps become one, and all are twice as long.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from bkctl.process.events import DoneRange, JobRange, Listener
from bkctl.repository.backup_dir.report_throughput import Pace, SlowRange, Took

_FIRST_STEP = 0.25
_MOST_STEPS = 120
_MOST_SLOW = 10


class PaceNotes(Listener):
    """A listener that the run's events go through; `clock` gives seconds that never go back."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._begun = clock, clock()
        self._step = _FIRST_STEP
        self._read: list[int] = []
        self._slowest: list[SlowRange] = []
        # Of ranges that have not ended, by where they begin: bytes that count, and since when.
        self._noted: dict[bytes, tuple[int, float]] = {}
        self._at_hand: dict[int, bytes] = {}

    @property
    def pace(self) -> Pace:
        """What was noted so far."""
        return Pace(self._step, tuple(self._read), tuple(self._slowest))

    def range_started(self, worker: int, backup_range: JobRange) -> None:
        place = self._at_hand[worker] = backup_range.raw_start_key
        # One that is begun anew has brought some already.
        self._noted[place] = self._noted.get(place, (0, 0.0))[0], self._elapsed

    def advanced(self, worker: int, kvs: int, plain_bytes: int) -> None:
        if (place := self._at_hand.get(worker)) is not None:
            self._noted[place] = self._note(place, plain_bytes), self._elapsed

    def range_done(self, worker: int, done: DoneRange) -> None:
        place = done.backup_range.raw_start_key
        self._note(place, done.plain_bytes)
        self._noted.pop(place, None)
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
            Took(round(done.seconds.scan, 3), round(done.seconds.save, 3)),
            done.kvs,
            done.plain_bytes,
        )
        self._slowest.append(slow)
        self._slowest.sort(key=lambda each: -each.seconds)
        del self._slowest[_MOST_SLOW:]

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        self._noted.pop(backup_range.raw_start_key, None)

    @property
    def _elapsed(self) -> float:
        return self._clock() - self._begun

    def _note(self, place: bytes, plain_bytes: int) -> int:
        """Count what a range has brought since it was told of last; give what counts of it now."""
        now = self._elapsed
        counted, since = self._noted.get(place, (0, now))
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
