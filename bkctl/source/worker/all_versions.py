"""Define the task of a consumer that needs all versions of the keys, not only the visible ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from bkctl.source.worker.messages import BackupTask

if TYPE_CHECKING:
    from bkctl.mvcc.scan.snapshot_scan import EntryScanner
    from bkctl.regions.plan import BackupRange
    from bkctl.source.worker.uploader import PendingFile, Saver


class AllVersionsTask(BackupTask, frozen=True):
    """The base class of tasks that select and write the records of a range themselves."""

    @property
    def reused_codec(self) -> str:
        return ""

    def write_versions(
        self,
        number: int,
        brange: BackupRange,
        scanner: EntryScanner,
        saver: Saver,
        advance: Callable[[int, int], None],
    ) -> tuple[list[PendingFile], int]:
        """Write the files of a range; return them, and the newest commit timestamp in the range.

        The locks have been checked, and `scanner.reads` includes those that are committed.
        """
        raise NotImplementedError
