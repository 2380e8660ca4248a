"""Lets idle worker pools shut down while their thread waits, for example for a lock.

A wait can take hours, and idle workers would keep their memory on the host of a running TiKV. Code
that waits does not know the pools, so it sleeps with `pause`, which checks those of its thread.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from bkctl.process import progress


class _Checks(threading.local):
    def __init__(self) -> None:
        self.registered: list[Callable[[], None]] = []


_checks = _Checks()


def _forget_checks() -> None:
    _checks.registered = []


# A forked process must not stop its parent's workers.
os.register_at_fork(after_in_child=_forget_checks)


@contextmanager
def checked_in_pauses(check: Callable[[], None]) -> Iterator[None]:
    """Call `check` before each `pause` of this thread, until the block ends."""
    registered = _checks.registered
    registered.append(check)
    try:
        yield
    finally:
        registered.remove(check)


def stop_idle_workers() -> None:
    """Stop the workers that have been idle too long. A loop that only polls calls this."""
    for check in _checks.registered:
        check()


def pause(seconds: float) -> None:
    """Sleep as one step of a wait that has its own limit, which counts as progress."""
    stop_idle_workers()
    progress.made()
    time.sleep(seconds)
