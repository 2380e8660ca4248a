"""Define how a command that writes no backup receives the data that the workers scan.

The command subclasses one of the consumers here, with only its own settings as fields, and passes
an instance in `ScanOutput`. Its methods run in the workers, next to the files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.source.worker.messages import Consumer, RangeOutput, RangeScan, TooNarrowColumnError
from bkctl.source.worker.uploader import PendingFile

if TYPE_CHECKING:
    from bkctl.mvcc.scan.snapshot_scan import EntryScanner

__all__ = [
    "AllVersionsConsumer",
    "Consumer",
    "PendingFile",
    "RangeOutput",
    "RangeScan",
    "RangeSummary",
    "StoredRangeConsumer",
    "TooNarrowColumnError",
]


class RangeSummary:
    """The base class of a `RangeOutput` that summarizes a key range's visible MVCC entries.

    The worker sends the summary to the command in `RunResult.contents`, so it must stay small.
    """

    def summary(self) -> bytes:
        """Return the result for the range, after `finish`; empty if there is nothing to report."""
        raise NotImplementedError


class AllVersionsConsumer(Consumer, frozen=True):
    """The base class of consumers that need all versions of the keys, not only the visible ones."""

    def write_versions(
        self, scan: RangeScan, scanner: EntryScanner
    ) -> tuple[list[PendingFile], int]:
        """Write the MVCC versions of a key range to files.

        Return the files, and the newest commit timestamp in the range. The caller has already
        checked the range's transaction locks, and `scanner.reads` includes the locks whose
        transactions have committed.
        """
        raise NotImplementedError


class StoredRangeConsumer(Consumer, frozen=True):
    """The base class of consumers that read a key range's RocksDB records themselves.

    Transaction locks in the range do not make such a scan fail.
    """

    def summarize(self, scan: RangeScan) -> bytes:
        """Read a key range, and return a small summary of it for `RunResult.contents`."""
        raise NotImplementedError
