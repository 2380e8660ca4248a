"""Define the tasks of consumers that compute something from each range, and write no files.

A summary returns to the command in `RunResult.contents`, so it must stay small.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from bkctl.source.worker.messages import BackupTask

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.store.db.database import Database


class SummaryTask(BackupTask, frozen=True):
    """The base class of tasks whose `begin_range` returns a `RangeSummary`."""

    @property
    def reused_codec(self) -> str:
        return ""

    @property
    def sums_keys(self) -> bool:
        return False


class RangeSummary:
    """The base class of a `RangeOutput` that computes a summary of the visible entries."""

    def summary(self) -> bytes:
        """Return the result for the range, after `finish`; empty if there is nothing to report."""
        raise NotImplementedError


class StoredRangeTask(SummaryTask, frozen=True):
    """The base class of tasks that read a range as it is stored, so that no lock blocks them."""

    def summarize(
        self, brange: BackupRange, database: Database, advance: Callable[[int, int], None]
    ) -> bytes:
        """Return the summary of a range; `advance` takes the records and bytes read so far."""
        raise NotImplementedError
