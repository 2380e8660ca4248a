"""Provide the base class for listeners that report progress periodically and at the end."""

from __future__ import annotations

from collections.abc import Callable

from bkctl.process.events import DoneRange, JobRange, Listener
from bkctl.ui.progress.counters import ProgressCounters

PERIOD_SECONDS = 10.0


class PeriodicListener(Listener):
    """The base class of progress listeners that report at fixed intervals and at the end of a run.

    Subclasses implement `show_progress`.
    """

    def __init__(self, clock: Callable[[], float], *, may_retry: bool = False) -> None:
        """Create a listener that measures time with `clock`, which returns monotonic seconds."""
        self._clock = clock
        self.tally = ProgressCounters(clock, may_retry=may_retry)
        self._last = clock()
        self._is_running = False

    def show_progress(self, *, finished: bool = False) -> None:
        """Report the progress; called at most every ten seconds, and when the run has finished."""
        raise NotImplementedError

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        self.tally.started(total_ranges, approximate_keys)
        self._last = self._clock()
        self._is_running = True

    def range_started(self, worker: int, backup_range: JobRange) -> None:
        self.tally.range_started(worker, backup_range)
        self._report_if_due()

    def advanced(self, worker: int, kvs: int, plain_bytes: int) -> None:
        self.tally.advanced(worker, kvs, plain_bytes)
        self._report_if_due()

    def range_done(self, worker: int, done: DoneRange) -> None:
        self.tally.range_done(worker, done)
        self._report_if_due()

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        self.tally.range_failed(worker, backup_range)
        self._report_if_due()

    def finished(self) -> None:
        if self._is_running:
            self._is_running = False
            self.show_progress(finished=True)

    def _report_if_due(self) -> None:
        if self._clock() - self._last >= PERIOD_SECONDS:
            self._last = self._clock()
            self.show_progress()
