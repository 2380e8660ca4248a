"""Sends heartbeats from a worker process to its parent, and detects stuck workers.

Code in any process may call `beat`, `waiting` and `note`; outside a worker they do nothing. Only a
worker's main thread can send heartbeats, so other threads cannot hide that it is stuck in a
library.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from bkctl.process import progress

if TYPE_CHECKING:
    from concurrent.futures import Future

    from bkctl.process.shared import Heartbeats

SILENT_SECONDS = 60.0
"""A worker without a heartbeat for this long is considered stuck."""
WAITING_SECONDS = 900.0
"""The limit while the worker waits for an operation that has its own deadline."""
STOPPING_SECONDS = 3.0
"""The limit after the work has been cancelled."""
BEAT_SECONDS = 2.0
"""The longest interval between heartbeats while a worker polls."""

# Cap the time counted per check, because the parent itself may have been suspended.
_MAX_SECONDS_PER_CHECK = 5.0


_current: Heartbeats | None = None
_cancel_flag: Any = None


def adopt(heartbeats: Heartbeats, cancel_flag: Any = None) -> None:
    """Set up this worker process to send heartbeats, which show its parent that it is not stuck.

    `heartbeats` is the shared memory that the parent watches. Call this from the worker's main
    thread. Only that thread can then send heartbeats. `cancel_flag` is the shared value that the
    parent sets to cancel the work.
    """
    global _current, _cancel_flag
    heartbeats.own()
    progress.report_to(heartbeats.step)
    _current, _cancel_flag = heartbeats, cancel_flag


def is_cancelled() -> bool:
    """Return whether the parent has cancelled this worker's work; false outside a worker."""
    return _cancel_flag is not None and bool(_cancel_flag.value)


def beat() -> None:
    """Count a step of progress, and tell the parent process that this worker is not stuck."""
    progress.made()
    alive()


def alive() -> None:
    """Tell the parent process that this worker is not stuck, although it only waits for a thread.

    This has no effect outside a worker's main thread.
    """
    if _current is not None:
        _current.beat()


def waiting() -> contextlib.AbstractContextManager[None]:
    """Return a context manager that keeps a long wait from being mistaken for a stuck worker.

    Inside the block, the parent process allows more time without heartbeats before it kills the
    worker. Use this only for operations that have their own timeout.
    """
    return contextlib.nullcontext() if _current is None else _current.waiting()


def note(text: str) -> None:
    """Record which store or file this worker is about to read with a native library.

    If the worker crashes, the parent includes `text` in the error message.
    """
    if _current is not None:
        _current.note(text)


def result_of[T](future: Future[T]) -> T:
    """Wait for a future without a timeout, and return its result.

    In a worker process, heartbeats are sent while waiting, so that the parent does not kill the
    worker as stuck.
    """
    from concurrent.futures import wait

    while _current is not None and not wait([future], BEAT_SECONDS).done:
        alive()
    return future.result()


class Watchdog:
    """A monitor that detects a stuck worker process from its missing heartbeats.

    `clock` is a function that returns the current time in seconds.
    """

    def __init__(self, heartbeat: Heartbeats, clock: Callable[[], float]) -> None:
        self._heartbeats, self._clock = heartbeat, clock
        self._checked_at = clock()
        self._beats = heartbeat.beats
        self.silence = 0.0

    def is_stuck(self, *, is_stopping: bool) -> bool:
        """Return whether the worker has sent no heartbeat for so long that it counts as stuck.

        `is_stopping` says that the work was cancelled, which shortens the time limit.
        """
        self.look()
        if self._heartbeats.is_waiting:
            return self.silence >= WAITING_SECONDS
        return self.silence >= (STOPPING_SECONDS if is_stopping else SILENT_SECONDS)

    def look(self) -> None:
        """Update `silence`, the time since the worker process last sent a heartbeat."""
        now, beats = self._clock(), self._heartbeats.beats
        passed = min(now - self._checked_at, _MAX_SECONDS_PER_CHECK)
        self.silence = self.silence + passed if beats == self._beats else 0.0
        self._checked_at, self._beats = now, beats

    def begin(self) -> None:
        """Reset `silence`, the time since the worker process's last heartbeat, to zero."""
        self._checked_at, self._beats, self.silence = self._clock(), self._heartbeats.beats, 0.0
