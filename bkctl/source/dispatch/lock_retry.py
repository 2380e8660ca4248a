"""Retry ranges that failed on transaction locks, each time with a new store snapshot.

The backup timestamp does not change. A later store snapshot has the same data at that timestamp,
plus the outcome of the transactions that were still open before.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from bkctl.process import idle
from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.dispatcher import RunResult
from bkctl.source.dispatch.range_failure import RangeFailure

_PAUSE_SECONDS, _SHORTEST_PAUSE = 2.0, 0.1
_POLL_SECONDS = 0.2
LOCKED = "key_is_locked"
DEFAULT_LOCK_WAIT_SECONDS = 600
"""How long locked key ranges are retried by default, if the cluster can resolve their locks."""

Again = Callable[[list[BackupRange]], RunResult]
"""A function that backs up ranges from a new store snapshot."""
EndLocks = Callable[[list[RangeFailure]], tuple[list[RangeFailure], list[RangeFailure]]]
"""A function that tries to resolve the locks of failed ranges; returns (still
locked, retryable).
"""
IsDue = Callable[[Sequence[RangeFailure], bool], bool]
"""A function that says whether locked ranges are worth a retry; its flag marks the last chance."""


class Timeout(Struct, frozen=True):
    """The total time to wait for locks, in seconds, with the clock and sleep functions to use."""

    seconds: float
    clock: Callable[[], float] = time.monotonic
    pause: Callable[[float], None] = idle.pause


def wait_for_locks(
    result: RunResult,
    timeout: Timeout,
    again: Again,
    is_cancelled: Callable[[], bool],
    end: EndLocks = lambda locked: ([], locked),
    pauses: tuple[float, float] = (_PAUSE_SECONDS, _PAUSE_SECONDS),
    is_due: IsDue = lambda locked, is_last: True,
) -> RunResult:
    """Retry the key ranges that failed on transaction locks, until none is locked or time runs out.

    Return `result` merged with the results of the retries.

    - `result`: the files and failures of the backup so far.
    - `again`: a function that backs up key ranges from a new store snapshot.
    - `end`: a function that is called before each retry with the failures caused by locks. It
      returns two lists: the failures to give up on, and the failures to retry.
    - `pauses`: the first and the longest pause between retries, in seconds.
    - `is_due`: a function that is called after each pause, and can put off the retry.
    """
    deadline, (pause, longest) = timeout.clock() + timeout.seconds, pauses
    held: list[RangeFailure] = []
    while not result.cancelled and (locked := [f for f in result.failures if f.kind == LOCKED]):
        stay, free = end(locked)
        held += stay
        others = [failure for failure in result.failures if failure.kind != LOCKED]
        result.failures = others + free
        left = deadline - timeout.clock()
        if free and left > 0:
            pause_for(min(left, pause), timeout, is_cancelled)
            pause = min(max(pause * 2, _SHORTEST_PAUSE), longest)
        result.cancelled = is_cancelled()
        if not free or left <= 0 or result.cancelled:
            break
        is_last = timeout.clock() >= deadline
        if is_due(free, is_last):
            result = joined(result, again([failure.backup_range for failure in free]), others)
        elif not is_last and timeout.clock() >= deadline:
            deadline = (
                timeout.clock() + _SHORTEST_PAUSE
            )  # The check itself used up the last chance.
    result.failures += held
    return result


def pause_for(seconds: float, timeout: Timeout, is_cancelled: Callable[[], bool]) -> None:
    """Sleep for `seconds`, or until `is_cancelled` returns true."""
    until = timeout.clock() + seconds
    while (left := until - timeout.clock()) > 0 and not is_cancelled():
        timeout.pause(min(left, _POLL_SECONDS))


def joined(before: RunResult, after: RunResult, kept: Iterable[RangeFailure]) -> RunResult:
    """Merge the result of a backup attempt with the result of retrying its failed key ranges.

    `kept` are the failures that were not retried.
    """
    return RunResult(
        before.done + after.done,
        before.done_ranges + after.done_ranges,
        before.files + after.files,
        [*kept, *after.failures],
        before.decided_locks + after.decided_locks,
        after.cancelled,
        before.has_losses or after.has_losses,
        before.unchanged + after.unchanged,
        before.in_full + after.in_full,
        before.base_damage or after.base_damage,
        before.lost + after.lost,
        before.contents + after.contents,
        max(before.newest_ts, after.newest_ts),
        before.repairs + after.repairs,
        max(before.held_back_bytes, after.held_back_bytes),
        before.uncertain + after.uncertain,
    )
