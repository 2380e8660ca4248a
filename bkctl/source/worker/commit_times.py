"""Check that the versions that go into a backup's files were committed in its time range.

Checksums cover keys and values, but no timestamps. A version with a wrong timestamp can lose
against the base backup's version of its key, so that a restore has old rows.

An incremental backup has **backdated** versions, from before its time range, only where a
comparison with the backup chain finds them (`bkctl.mvcc.scan.changed_records`): imported rows,
commits that the base lacks, and the deletes that bkctl adds for keys that have vanished. A range
that is saved in full, as by a merge, starts at 0.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_ts
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.regions.plan import BackupRange
from bkctl.source.worker.messages import ScanTask

Span = tuple[bytes, bytes]
"""The inclusive lower and the exclusive upper bound of data keys."""


class WrongTimestampError(Exception):
    """A version outside the backup's time range was about to be saved, which only a bug causes."""


class CommitTimes:
    """The commit timestamps that the files of one key range may have.

    `compared` has the keys that the scan has compared with the backup chain, and grows with it.
    """

    def __init__(self, task: ScanTask, brange: BackupRange, compared: Sequence[Span]) -> None:
        self.start_ts = 0 if brange.takes_all else task.start_ts
        self.end_ts = task.end_ts or MAX_TS  # br records no timestamp for RawKV backups.
        self._compared = compared
        self._backdated: set[bytes] = set()

    def expect(self, scanned: Iterable[ByteStrings]) -> None:
        """Take the versioned keys that the scan has just returned, and that are written next."""
        self._backdated = set()
        for keys in scanned if self._compared else ():
            if old := keys.take(decode_timestamps(keys) <= np.uint64(self.start_ts)).tolist():
                for lower, upper in self._compared:
                    self._backdated.update(old[bisect_left(old, lower) : bisect_left(old, upper)])

    def check(self, keys: ByteStrings) -> bool:
        """Return whether any of the versioned `keys` is backdated.

        Raise WrongTimestampError if one is outside the time range, and is not expected there.
        """
        commits = decode_timestamps(keys)
        is_outside = commits > np.uint64(self.end_ts)
        if self.start_ts:
            is_outside |= commits <= np.uint64(self.start_ts)
        if not is_outside.any():
            return False
        for key in keys.take(is_outside).tolist():
            if key not in self._backdated:
                raise WrongTimestampError(
                    f"commit_ts {decode_ts(key[-TS_SIZE:])} is outside the backup's time range "
                    f"({self.start_ts}, {self.end_ts}]"
                )
        return True
