"""Scan ranges and write their files, like TiKV's `BackupRange::backup`.

Starting a scan takes longer than reading a small range, so adjacent ranges share one scan, whose
output is split at the range boundaries:

    ranges      |  a  |  b  |  c  | d, locked |  e  |  f  |
    scans       |-----------------|-----------|-----------|
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from bkctl.backup.worker import raw_range as raw_ranges
from bkctl.backup.worker.file_rotation import RangeFiles
from bkctl.backup.worker.messages import BackupTask, RangeOutput
from bkctl.backup.worker.uploader import PendingFile, Saver
from bkctl.errors import BkctlError, CancelledError
from bkctl.mvcc.entries.key_digest import SIZE as KEY_SUM_SIZE
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.mvcc.scan.changed_scan import BaseMismatchError, ChangedScanner
from bkctl.mvcc.scan.lock_bypass import Bypass
from bkctl.mvcc.scan.lock_resolution import Decider
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.regions.plan import BackupRange
from bkctl.repository.read.batch_reader import ChainRecords
from bkctl.storage.base import Storage
from bkctl.store.db.database import Database
from bkctl.store.db.range_files import fingerprint_range_files

# GC affects some key ranges of a store and not others, so past successes earn limited credit.
_MOST_CREDIT = 4
_CREDIT_WITHOUT_TRYING = 1 / 32

Advance = Callable[[int, int], None]
"""A callback for each batch, with the records and uncompressed bytes so far; it
raises to cancel.
"""


class BaseChain:
    """The earlier backups with which a worker compares key ranges during an incremental backup.

    The backups are opened on first use.

    `credit` is a score that decides whether to compare a range's digest before comparing its
    records. That saves work if the range is unchanged, but costs a second scan if it has changed.
    The score rises with each match and falls with each mismatch. Digests are skipped while it is
    negative.
    """

    def __init__(self, storage: Storage, task: BackupTask) -> None:
        self._storage, self._task = storage, task
        self._records: ChainRecords | None = None
        self.credit = 0.0

    def records(self) -> ChainRecords:
        """Return a reader for the records of the base backup chain, opening it on first use."""
        if self._records is None:
            task = self._task
            family = task.family if task.is_raw else "write"
            self._records = ChainRecords(self._storage, task.base, family, task.cipher)
        return self._records

    def close(self) -> None:
        """Close the open SST files of the earlier backups."""
        if self._records is not None:
            self._records.close()


class Ranges:
    """A scanner that backs up the transactional key ranges of one job, in order.

    Adjacent ranges share a single scan where possible. Methods identify a range by its index in the
    job, `place`.
    """

    def __init__(
        self,
        task: BackupTask,
        numbered: Sequence[tuple[int, BackupRange]],
        open_base: Callable[[], BaseChain],
    ) -> None:
        """Store the job's ranges; `open_base` returns the base backup chain to
        compare them with.
        """
        self._task, self._open_base = task, open_base
        self._numbers = [number for number, _ in numbered]
        self._ranges = [brange for _, brange in numbered]
        self._shared: EntryScanner | None = None
        # The index of the first range after those that the current scan covers.
        self._stop = 0
        self.newest_ts = 0
        """The newest commit timestamp seen so far, even outside the backup's time range."""
        self.content = b""
        """The digest of the visible keys of the last range processed, or empty if unknown."""

    def backup(
        self,
        place: int,
        database: Database,
        saver: Saver,
        advance: Advance,
        decider: Decider | None = None,
        decided: list[DecidedLock] | None = None,
        bypass: Bypass | None = None,
    ) -> list[PendingFile]:
        """Back up the key range at index `place`, and return its files, which may still be
        uploading.

        A range without visible data has no files. Otherwise the files cover it and do not overlap.

        - `advance`: a progress callback, which raises to cancel the scan.
        - `decider`: looks up the outcome of a lock's transaction. Locks that it resolves do not
          block the range.
        - `decided`: an output list that receives the resolved locks.
        - `bypass`: the transactions whose locks are ignored, because they can only commit later.

        Raise KeyIsLockedError, CorruptionError, StorageError, or any error of `advance`.
        """
        task, brange = self._task, self._ranges[place]
        if task.is_raw:
            written = task.write_raw(self._numbers[place], brange, database, saver, advance)
            if written is not None:
                return written
            pending, newest_ts = raw_ranges.backup_raw(
                task, brange, database, saver, advance, self._open_base().records
            )
            self.newest_ts = max(self.newest_ts, newest_ts)
            return pending
        if place >= self._stop:
            self._begin(place, database)
        if self._shared is not None:
            files = self._open_output(place, saver)
            try:
                return self._fill(files, self._shared, brange, database, advance)
            except CancelledError:
                raise
            except BkctlError:
                # The error may be in a later range, so retry this range with its own scan.
                files.discard()
                self._shared, self._stop = None, place + 1

        def alone(key_sum: bytes = b"") -> list[PendingFile]:
            scanner = self._scanner(place, place + 1, database, key_sum)
            locks = scanner.check_locks(decider, bypass)
            files = self._open_output(place, saver)
            try:
                pending = self._fill(files, scanner, brange, database, advance)
            except BaseMismatchError:
                files.discard()
                raise
            base.credit += 1 if key_sum else _CREDIT_WITHOUT_TRYING
            if decided is not None:
                decided.extend(locks)
            return pending

        base = self._open_base()
        try:
            return alone(brange.content[:KEY_SUM_SIZE] if base.credit >= 0 else b"")
        except BaseMismatchError:
            base.credit = min(base.credit, _MOST_CREDIT) - 1
        return alone()

    def _open_output(self, place: int, saver: Saver) -> RangeOutput:
        task, brange = self._task, self._ranges[place]
        files = task.begin_range(self._numbers[place], brange, saver)
        return RangeFiles(task, saver, brange) if files is None else files

    def is_unchanged(self, place: int, database: Database, advance: Advance) -> bool:
        """Return whether a range matches the base backup, and so need not be backed up.

        Raise the same errors as `backup`.
        """
        task, brange = self._task, self._ranges[place]
        if task.is_raw:
            return raw_ranges.is_unchanged(task, brange, database, advance)
        self.content = brange.content
        bounds = brange.data_start_key, brange.data_end_key
        if not brange.content or database.scan("lock", *bounds).take(1):
            return False
        base_digest, base_fingerprint = brange.content[:KEY_SUM_SIZE], brange.content[KEY_SUM_SIZE:]
        if base_fingerprint and base_fingerprint == fingerprint_range_files(
            database, "write", *bounds
        ):
            return True
        scanner = EntryScanner(database, *bounds, 0, task.end_ts, deletes_after=task.start_ts)
        visible_keys = KeySum(task.content_key)
        for keys, _ in scanner.shown():
            advance(0, 0)
            if (decode_timestamps(keys) > np.uint64(task.start_ts)).any():
                return False
            visible_keys.add(keys)
        self.newest_ts = max(self.newest_ts, scanner.newest_ts)
        self.content = visible_keys.digest() + self._fingerprint_files(database, scanner, brange)
        return visible_keys.digest() == base_digest

    def _fingerprint_files(
        self, database: Database, scanner: EntryScanner, brange: BackupRange
    ) -> bytes:
        """Return a fingerprint of a key range's write CF SST files, for later backups to detect
        changes.

        Return b"" (no fingerprint) if the range has commits after this backup's end timestamp. A
        later backup must read those commits even if the files have not changed.
        """
        if scanner.newest_ts > self._task.end_ts:
            return b""
        return fingerprint_range_files(
            database, "write", brange.data_start_key, brange.data_end_key
        )

    def _fill(
        self,
        files: RangeOutput,
        scanner: EntryScanner,
        brange: BackupRange,
        database: Database,
        advance: Advance,
    ) -> list[PendingFile]:
        """Write the scanner's entries for one range to `files`, and return the saved files."""
        self.content = b""
        scans_all_keys = self._task.sums_keys and (not self._task.start_ts or brange.takes_all)
        visible_keys = KeySum(self._task.content_key)
        try:
            while (batch := scanner.scan_entries(files.room, brange.data_end_key)) is not None:
                advance(files.total_kvs, files.total_bytes)
                if scans_all_keys:
                    batch.add_keys_to(visible_keys)
                files.write(batch, scanner.long_values)
                # Free the batch before the next one is read.
                del batch
            if scans_all_keys:
                self.content = visible_keys.digest() + self._fingerprint_files(
                    database, scanner, brange
                )
            elif isinstance(scanner, ChangedScanner):
                digest = scanner.shown_keys.digest()
                self.content = digest + self._fingerprint_files(database, scanner, brange)
            return files.finish()
        except BaseException:
            files.abandon()
            raise
        finally:
            self.newest_ts = max(self.newest_ts, scanner.newest_ts)

    def _begin(self, place: int, database: Database) -> None:
        """Start a scan that the job's key range number `place` shares with the adjacent ranges
        after it.

        Only ranges without transaction locks share a scan. No scan is started if fewer than two
        ranges can share it.
        """
        ranges, stop = self._ranges, place + 1
        # A compared range needs its own scan, because it has its own digest.
        is_alone = ranges[place].is_compared
        while not is_alone and stop < len(ranges) and _is_next(ranges[stop - 1], ranges[stop]):
            stop += 1
        if stop > place + 1:
            bounds = ranges[place].data_start_key, ranges[stop - 1].data_end_key
            for locked_key, _ in database.scan("lock", *bounds).take(1):
                while stop > place and ranges[stop - 1].data_end_key > locked_key:
                    stop -= 1
        is_shared = stop > place + 1
        self._shared = self._scanner(place, stop, database) if is_shared else None
        self._stop = max(stop, place + 1)

    def _scanner(
        self, place: int, stop: int, database: Database, key_sum: bytes = b""
    ) -> EntryScanner:
        first, last = self._ranges[place], self._ranges[stop - 1]
        start_ts, end_ts = self._task.start_ts, self._task.end_ts
        bounds = first.data_start_key, last.data_end_key
        if first.is_compared:
            base = key_sum or self._open_base().records().scan(*bounds)
            return ChangedScanner(database, *bounds, start_ts, end_ts, base, self._task.content_key)
        return EntryScanner(database, *bounds, 0 if first.takes_all else start_ts, end_ts)


def _is_next(brange: BackupRange, other: BackupRange) -> bool:
    """Return whether key range `other` directly follows `brange` and can share its scan."""
    return (brange.data_end_key, brange.view, brange.takes_all, brange.is_compared) == (
        other.data_start_key,
        other.view,
        other.takes_all,
        other.is_compared,
    )
