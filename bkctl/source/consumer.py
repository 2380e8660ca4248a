"""Define how a command that writes no backup receives the data that the workers scan.

The command subclasses one of the consumers here, with only its own settings as fields, and passes
an instance in `ScanOutput`. Its methods run in the workers, next to the files.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar, Protocol

from msgspec import Struct

from bkctl.source.worker.uploader import PendingFile, Saver

if TYPE_CHECKING:
    from bkctl.mvcc.entries.entry_batch import EntryBatch
    from bkctl.mvcc.scan.default_cf_values import LongValues
    from bkctl.mvcc.scan.snapshot_scan import EntryScanner
    from bkctl.regions.plan import BackupRange
    from bkctl.source.worker.messages import ScanTask
    from bkctl.store.db.database import Database

__all__ = [
    "AllVersionsConsumer",
    "Consumer",
    "PendingFile",
    "RangeOutput",
    "RangeScan",
    "RangeSummary",
    "StoredRangeConsumer",
]


class RangeScan(Struct, frozen=True):
    """The scan of one key range in a worker.

    - `number`: identifies the range among all ranges of the command, including retries.
    - `saver`: saves finished files in the task's storage.
    - `advance`: takes the records and uncompressed bytes so far, and raises to cancel the scan.
    """

    task: ScanTask
    number: int
    brange: BackupRange
    database: Database
    saver: Saver
    advance: Callable[[int, int], None]


class RangeOutput(Protocol):
    """An interface for writing the transactional data of one key range to files.

    Call `finish` or `abandon` to close it.
    """

    @property
    def room(self) -> int:
        """The uncompressed bytes left in the current file; 0 or less if the file is full."""

    @property
    def total_kvs(self) -> int:
        """The number of entries written so far, across all files."""

    @property
    def total_bytes(self) -> int:
        """The uncompressed bytes written so far, across all files."""

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Write a batch of MVCC entries, whose keys must follow those already written.

        `long_values` supplies the values that are stored in the default CF.
        """

    def finish(self) -> list[PendingFile]:
        """Save the last file, and return all files, which may still be uploading."""

    def abandon(self) -> None:
        """Delete the unfinished file."""

    def discard(self) -> None:
        """Delete the files that were already saved, because the range will be backed up again."""


class RangeSummary:
    """The base class of a `RangeOutput` that summarizes a key range's visible MVCC entries.

    The worker sends the summary to the command in `RunResult.contents`, so it must stay small.
    """

    def summary(self) -> bytes:
        """Return the result for the range, after `finish`; empty if there is nothing to report."""
        raise NotImplementedError


class Consumer(Struct, frozen=True):
    """The base class of the objects that receive scanned data in a worker process.

    By default, a consumer receives only the version of each key that is visible at the timestamp of
    the scan.
    """

    is_resumable: ClassVar[bool] = False
    """Whether the workers write a checkpoint for each finished range."""

    def begin_range(self, scan: RangeScan) -> RangeOutput:
        """Return the object that receives the transactional data of a key range."""
        raise NotImplementedError

    def write_raw(self, scan: RangeScan) -> list[PendingFile]:
        """Read a key range of RawKV data, and return the files that were written for it."""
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
