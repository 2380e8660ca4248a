"""Retry a request with exponential backoff until its deadline.

The delay doubles up to a maximum that depends on the cause. Each delay is randomly reduced by up to
a half, so that many clients do not retry at the same time.
"""

from __future__ import annotations

import random
import threading
import time
from enum import Enum

from bkctl.errors import ClusterError

ELECTION_SECONDS = 30.0
"""Long enough for etcd's election, and then for the lease of a dead PD leader to expire."""

FIRST_CONTACT_SECONDS = 10.0
"""How long to try an address that is not known to be a PD, so that a typo is reported quickly."""


class RetryCause(Enum):
    """The reason why a cluster request is retried, which determines the backoff.

    Each value is a pair of the initial delay and the maximum delay, in seconds.
    """

    MOVED = (0.002, 0.5)
    """The Region or its leader changed, so the next attempt uses newer routing information."""
    BUSY = (0.1, 5.0)
    UNREACHABLE = (0.05, 2.0)


class Deadline:
    """The time limit for all attempts of a cluster request, with backoff between the attempts.

    If another thread sets the event `ended`, the retries stop early.
    """

    def __init__(self, seconds: float, ended: threading.Event | None = None) -> None:
        self._end = time.monotonic() + seconds
        self._seconds = seconds
        self._ended = ended or threading.Event()
        self._tries: dict[RetryCause, int] = {}

    @property
    def left(self) -> float:
        """The seconds until the deadline, or 0 if it has passed."""
        return max(0.0, self._end - time.monotonic())

    def extend(self, seconds: float) -> None:
        """Postpone the deadline by `seconds`, to exclude time not spent waiting for the cluster."""
        self._end += seconds

    def wait(self, cause: RetryCause, last_failure: str, at_least: float = 0.0) -> None:
        """Back off before the next attempt of a request, or raise ClusterError if time is up.

        `cause` determines the delay, and `at_least` is the delay in seconds that the server
        requested. `last_failure` says why the previous attempt failed, for the error message.
        """
        first, longest = cause.value
        tries = self._tries.get(cause, 0)
        self._tries[cause] = tries + 1
        pause = min(longest, first * 2 ** min(tries, 20)) * random.uniform(0.5, 1.0)
        pause = max(pause, min(at_least, longest))
        if pause >= self.left:
            raise ClusterError(
                f"{last_failure}; tried for {self._seconds:.0f} s, then the request to the cluster "
                "timed out"
            )
        if self._ended.wait(pause):
            raise ClusterError(
                f"{last_failure}; the request was not retried because the command is stopping"
            )
