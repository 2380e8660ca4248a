"""Tell the user what a command is waiting for, in the phases that have no progress display.

The loops that wait for other processes call `waiting`. A thread of its own would prevent forks.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from bkctl.process.host.priority import are_workers_starved

PERIOD_SECONDS = 20.0
_SHOWN_SECONDS = 120
Starved = Callable[[], Sequence[str]]
"""Returns the hosts whose workers get almost no CPU time."""


class _Reading:
    """The progress of reading `size` bytes of the file or files that are described as `what`."""

    def __init__(self, what: str, size: int, clock: Callable[[], float]) -> None:
        self._what, self._size, self._done = what, size, 0
        self._clock, self._started_at = clock, clock()

    def advance(self, size: int) -> None:
        self._done += size
        waiting()

    def __str__(self) -> str:
        text = f"reading {self._what}"
        if not 0 < self._done < self._size:
            return text
        seconds = (self._clock() - self._started_at) * (self._size - self._done) / self._done
        left = f"{math.ceil(seconds)}s" if seconds < _SHOWN_SECONDS else f"{round(seconds / 60)}m"
        return f"{text}, {100 * self._done // self._size}% done, about {left} left"


class _Reporter:
    def __init__(
        self, say: Callable[[str], None], period: float, clock: Callable[[], float]
    ) -> None:
        self._period = period
        self._say, self.clock, self._pid = say, clock, os.getpid()
        self._said_at, self._has_advised = clock(), False

    def waiting(self, hosts: Sequence[str], starved: Starved) -> None:
        if self.clock() - self._said_at < self._period or os.getpid() != self._pid:
            return
        self._said_at = self.clock()
        for name in _phases[-1:]:
            details = [f"waiting for {', '.join(hosts)}"] if hosts else map(str, _readings[-1:])
            self._say("; ".join((name, *details)))
        if not self._has_advised and (busy := starved()):
            self._has_advised = True
            self._say(
                f"the workers on {', '.join(busy)} get almost no CPU time at their low priority; "
                "--priority normal is faster, but takes CPU time from TiKV"
            )


_phases: list[str] = []
_readings: list[_Reading] = []
_reporters: list[_Reporter] = []
_awaited_hosts: list[str] = []


@contextmanager
def reporting(
    say: Callable[[str], None], period: float, clock: Callable[[], float] = time.monotonic
) -> Iterator[None]:
    """Report what the command is waiting for, for the duration of the `with` block.

    `say` is called with a status message at most once every `period` seconds.
    """
    _reporters.append(_Reporter(say, period, clock))
    try:
        yield
    finally:
        _reporters.pop()


@contextmanager
def phase(name: str) -> Iterator[None]:
    """Label a `with` block or function for status messages, such as "opening the stores"."""
    _phases.append(name)
    try:
        yield
    finally:
        _phases.remove(name)


@contextmanager
def measuring(what: str, size: int) -> Iterator[Callable[[int], None]]:
    """Add the time left to the status messages, while the `with` block reads `size` bytes.

    The block passes the number of bytes that it has just read to the yielded function.
    """
    reading = _Reading(what, size, _reporters[-1].clock if _reporters else time.monotonic)
    _readings.append(reading)
    try:
        yield reading.advance
    finally:
        _readings.remove(reading)


def _starved_here() -> list[str]:
    return ["this machine"] if are_workers_starved() else []


def waiting(hosts: Sequence[str] = (), starved: Starved = _starved_here) -> None:
    """Tell the user which `phase` is still running, if the next status message is due.

    Call this repeatedly while waiting. `hosts` are the other machines that work on the phase.
    `starved` returns the machines whose low-priority workers hardly get any CPU time.
    """
    _awaited_hosts[:] = hosts
    for reporter in _reporters[-1:]:
        reporter.waiting(hosts, starved)


def describe() -> str:
    """Return a clause with the current phase and the hosts that were awaited last, or ""."""
    hosts = f" (last waiting for {', '.join(_awaited_hosts)})" if _awaited_hosts else ""
    return "".join(f" while {name}" for name in _phases[-1:]) + hosts
