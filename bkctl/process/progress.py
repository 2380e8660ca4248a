"""Count the steps of real work, so that `bkctl.process.watchdog` can tell slow from stalled.

A step is a finished read, request or batch, or a part of a wait that the user has asked for.
Polling is none. Worker processes and other hosts pass their steps on to the command's process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class _Thread(threading.local):
    is_ignored = False


_thread = _Thread()
_steps = 0
_waits: list[None] = []
_tell_parent: Callable[[], None] | None = None


def made() -> None:
    """Count a step."""
    global _steps
    if not _thread.is_ignored:
        _steps += 1
        if _tell_parent is not None:
            _tell_parent()


def steps() -> int:
    """Return a number that changes whenever this process has made progress, or is `waiting`."""
    if _waits:
        made()
    return _steps


@contextmanager
def waiting() -> Iterator[None]:
    """Count the whole block as progress, because it waits for a person or has its own deadline."""
    waits = [] if _thread.is_ignored else _waits
    waits.append(None)
    try:
        yield
    finally:
        waits.pop()


def ignore_this_thread() -> None:
    """Count no steps of the calling thread, whose routine goes on during a stall."""
    _thread.is_ignored = True


def report_to(tell_parent: Callable[[], None]) -> None:
    """Have each later step of this process call `tell_parent`."""
    global _tell_parent
    _tell_parent = tell_parent
