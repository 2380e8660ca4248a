"""Tell the user what a command is waiting for, in the phases that have no progress display.

The loops that wait for other processes call `waiting`. A thread of its own would prevent forks.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from bkctl.process.priority import are_workers_starved

PERIOD_SECONDS = 20.0
Starved = Callable[[], Sequence[str]]
"""Returns the hosts whose workers get almost no CPU time."""


class _Reporter:
    def __init__(
        self, say: Callable[[str], None], period: float, clock: Callable[[], float]
    ) -> None:
        self._period = period
        self._say, self._clock, self._pid = say, clock, os.getpid()
        self._said_at, self._has_advised = clock(), False

    def waiting(self, hosts: Sequence[str], starved: Starved) -> None:
        if self._clock() - self._said_at < self._period or os.getpid() != self._pid:
            return
        self._said_at = self._clock()
        for name in _phases[-1:]:
            self._say(f"{name}; waiting for {', '.join(hosts)}" if hosts else name)
        if not self._has_advised and (busy := starved()):
            self._has_advised = True
            self._say(
                f"the workers on {', '.join(busy)} get almost no CPU time at their low priority; "
                "--priority normal is faster, but takes CPU time from TiKV"
            )


_phases: list[str] = []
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
