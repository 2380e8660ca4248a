"""Signs of life that a worker process gives to its parent, and what it says it has in hand.

What gives them asks `beat`, `waiting` and `note` here, in whatever process it runs: they do nothing
where no heartbeats are wanted. Only a worker's main thread can beat: while it is stuck in a
library, no other thread does so in its place.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from concurrent.futures import Future

    from bkctl.process.shared import Heartbeats

SILENT_SECONDS = 60.0
"""A worker that shows no sign of life for so long is taken for stuck."""
WAITING_SECONDS = 900.0
"""So long it may be silent while it waits for something that has a deadline of its own."""
STOPPING_SECONDS = 3.0
"""So long it may be silent once all work is to stop."""
BEAT_SECONDS = 2.0
"""How long a worker may at most wait, where it can wait in steps, before it beats again."""

# A parent that was stopped itself, or that slept, has seen nothing of that time.
_MOST_AT_A_LOOK = 5.0
_T = TypeVar("_T")


_given: Heartbeats | None = None


def adopt(given: Heartbeats) -> None:
    """In a worker: these are the heartbeats that its main thread gives from now on."""
    global _given
    given.own()
    _given = given


def beat() -> None:
    """Give a sign of life; nothing happens but in a worker's main thread."""
    if _given is not None:
        _given.beat()


def waiting() -> contextlib.AbstractContextManager[None]:
    """Within the block, waiting may take as long as what is waited for allows itself."""
    return contextlib.nullcontext() if _given is None else _given.waiting()


def note(text: str) -> None:
    """Say what a library is about to be given that may crash on it."""
    if _given is not None:
        _given.note(text)


def result_of(future: Future[_T]) -> _T:
    """A future's result, waited for as long as it takes, with heartbeats meanwhile."""
    from concurrent.futures import wait

    while _given is not None and not wait([future], BEAT_SECONDS).done:
        beat()
    return future.result()


class Watchdog:
    """Watches over one worker's heartbeats, by a clock in seconds."""

    def __init__(self, heartbeat: Heartbeats, clock: Callable[[], float]) -> None:
        self._heartbeats, self._clock = heartbeat, clock
        self._looked = clock()
        self._beats = heartbeat.beats
        self.silence = 0.0

    def is_stuck(self, *, is_stopping: bool) -> bool:
        """Look again: whether the worker has been silent for longer than it may be."""
        self.look()
        if self._heartbeats.is_waiting:
            return self.silence >= WAITING_SECONDS
        return self.silence >= (STOPPING_SECONDS if is_stopping else SILENT_SECONDS)

    def look(self) -> None:
        """Note how long there was no sign."""
        now, beats = self._clock(), self._heartbeats.beats
        passed = min(now - self._looked, _MOST_AT_A_LOOK)
        self.silence = self.silence + passed if beats == self._beats else 0.0
        self._looked, self._beats = now, beats

    def begin(self) -> None:
        """From now on something is to be seen: a silence before does not count."""
        self._looked, self._beats, self.silence = self._clock(), self._heartbeats.beats, 0.0
