"""How long a request is tried again, and how long to wait between two tries.

Waits double from a first one to a longest, by what went wrong; each is cut by chance to between a
half and the whole of it, so that many clients do not come back at once.
"""

from __future__ import annotations

import random
import threading
import time
from enum import Enum

from bkctl.errors import ClusterError


class RetryCause(Enum):
    """What went wrong; the value is the first and the longest wait, in seconds."""

    MOVED = (0.002, 0.5)
    """The region changed, or its leader did: who is asked next knows better."""
    BUSY = (0.1, 5.0)
    UNREACHABLE = (0.05, 2.0)


class Deadline:
    """One deadline over all tries of a request; threads may share the event that ends it early."""

    def __init__(self, seconds: float, ended: threading.Event | None = None) -> None:
        self._end = time.monotonic() + seconds
        self._seconds = seconds
        self._ended = ended or threading.Event()
        self._tries: dict[RetryCause, int] = {}

    @property
    def left(self) -> float:
        """The seconds that are left, at least 0."""
        return max(0.0, self._end - time.monotonic())

    def wait(self, cause: RetryCause, what: str, at_least: float = 0.0) -> None:
        """Wait before the next try; ClusterError, telling `what` went wrong, if there is no next.

        `at_least`, in seconds, is what a server asked for.
        """
        first, longest = cause.value
        tries = self._tries.get(cause, 0)
        self._tries[cause] = tries + 1
        pause = min(longest, first * 2 ** min(tries, 20)) * random.uniform(0.5, 1.0)
        pause = max(pause, min(at_least, longest))
        if pause >= self.left:
            raise ClusterError(f"{what}; tried for {self._seconds:.0f} s")
        if self._ended.wait(pause):
            raise ClusterError(f"{what}; not tried again, as the run ends")
