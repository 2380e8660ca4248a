"""Write a range's entries to a write CF and a default CF file, and compute their statistics.

Names and splitting follow TiKV's backup writer: a writer is created for a start key, accepts
batches, reports when it must be split, and saves its files.
"""

from __future__ import annotations

import time

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.entries.entry_batch import EntrySegment, account_long
from bkctl.mvcc.entries.raw_digest import ContentHash
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.mvcc.format.version_batch import add_timestamps
from bkctl.mvcc.scan.raw_scan import account_raw
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.meta import ANY_TIME, COMMIT_SUM, BackupFile, open_end
from bkctl.repository.backupmeta.names import backup_file_name
from bkctl.source.worker.commit_times import CommitTimes
from bkctl.source.worker.messages import ScanTask
from bkctl.source.worker.uploader import PendingFile, Saver
from bkctl.sst.write.writer import FinishedSst, SstWriter


class FamilyFile:
    """A backup SST file for one column family, created when its first record is written.

    `times` checks the commit timestamps, if the keys have any. `start_ts` is the start of the
    file's time range, which becomes `ANY_TIME` with the first backdated version.
    """

    def __init__(
        self,
        task: ScanTask,
        saver: Saver,
        brange: BackupRange,
        raw_start_key: bytes,
        unix_ms: int,
        cf: str,
        times: CommitTimes | None = None,
    ) -> None:
        self._task, self._saver, self._cf = task, saver, cf
        self._start_key, self._has_plain_keys = raw_start_key, brange.is_raw
        self.start_ts = 0 if brange.takes_all else task.start_ts
        self._times, self._commit_sum = times, 0
        region, store_id = brange.region, task.store_id(brange.store_index)
        self._name = backup_file_name(
            store_id,
            region.id,
            region.epoch.version,
            raw_start_key,
            unix_ms,
            cf,
            task.writer,
            cipher=task.cipher,
        )
        self._sst: SstWriter | None = None
        self.accounting = Accounting()
        self.content: ContentHash | None = None

    def write(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Append key-value pairs to the SST file. The caller must update `accounting`."""
        if self._sst is None:
            task = self._task
            self._sst = SstWriter(
                task.staging / self._name,
                task.sst.compression,
                self._saver.grown,
                task.cipher or task.staging_cipher,
                has_free_core=task.has_free_core,
                is_tagged=task.cipher is not None,
            )
        if self._times is not None:
            if self._times.check(keys):
                self.start_ts = ANY_TIME
            if self.start_ts:
                self._commit_sum = add_timestamps(self._commit_sum, keys)
        self._sst.write_columns(keys, values)

    def bounded(self, end_key: bytes) -> bytes:
        """Return `end_key`, or if it is empty (unbounded), a key just past this file's data.

        The result is recorded as the SST file's end key in the backup metadata.
        """
        if end_key or self._sst is None:
            return end_key
        last_key = self._sst.last_key
        return open_end(
            last_key[1:] if self._has_plain_keys else decode_data_key(last_key[:-TS_SIZE])
        )

    def save(self, end_key: bytes) -> list[PendingFile]:
        """Start saving the SST file to the storage, with `end_key` as the end of its key range.

        Return a list with the pending file, or an empty list if no record was written.
        """
        if self._sst is None:
            return []
        sst, self._sst = self._sst, None
        if self._times is not None and self.start_ts == ANY_TIME:
            sst.noted[COMMIT_SUM] = self._commit_sum.to_bytes(8, "big")

        def describe(finished: FinishedSst) -> BackupFile:
            return BackupFile(
                name=self._name,
                sha256=finished.sha256,
                start_key=self._start_key,
                end_key=end_key,
                start_version=self.start_ts,
                end_version=self._task.end_ts,
                crc64xor=self.accounting.crc64xor,
                total_kvs=self.accounting.total_kvs,
                total_bytes=self.accounting.total_bytes,
                cf=self._cf,
                size=finished.size,
                cipher_iv=finished.cipher_iv,
                content=self.content.digest() if self.content else b"",
                chunk_tags=finished.chunk_tags,
            )

        return [self._saver.save(sst, describe)]

    def abandon(self) -> None:
        """Remove an unfinished file."""
        if self._sst is not None:
            self._sst.abandon()
            self._sst = None


class BackupWriter:
    """A writer of one write CF and one default CF backup file, from `raw_start_key` on."""

    def __init__(
        self,
        task: ScanTask,
        saver: Saver,
        brange: BackupRange,
        raw_start_key: bytes,
        times: CommitTimes,
    ) -> None:
        unix_ms = time.time_ns() // 1_000_000
        self._limit = task.sst.max_size
        self._write = FamilyFile(task, saver, brange, raw_start_key, unix_ms, "write", times)
        self._default = FamilyFile(task, saver, brange, raw_start_key, unix_ms, "default")

    @property
    def total_kvs(self) -> int:
        """The number of entries written so far."""
        return self._write.accounting.total_kvs + self._default.accounting.total_kvs

    @property
    def total_bytes(self) -> int:
        """The uncompressed bytes written so far."""
        return self._write.accounting.total_bytes + self._default.accounting.total_bytes

    @property
    def room(self) -> int:
        """The uncompressed bytes left until the size limit; at most 0 once it is reached."""
        return self._limit - self.total_bytes

    def need_split_keys(self) -> bool:
        """Return whether the SST files are full, so that the next batch needs new files."""
        return self.room <= 0

    def fitting(self, entries: EntrySegment, long_values: ByteStrings) -> int:
        """Return how many of the MVCC `entries` fit into the current SST files.

        The count includes the entry that reaches the size limit. A batch without `long_values`
        (values in the default CF) is small, and is never split.
        """
        if not len(long_values):
            return len(entries)
        room = self.room
        most = sum(int(each.lengths.sum()) for each in (entries.keys, entries.values, long_values))
        if most < room:
            return len(entries)
        sizes = entries.plain_sizes()
        sizes[entries.is_long] += long_values.lengths
        return int(np.count_nonzero(np.cumsum(sizes) - sizes < room))

    def write(self, entries: EntrySegment, long_values: ByteStrings) -> None:
        """Append entries to the write CF file, and their `long_values` to the default CF file."""
        self._write.write(entries.keys, entries.values)
        entries.account(self._write.accounting)
        if len(long_values):
            self._default.write(entries.default_keys, long_values)
            account_long(self._default.accounting, entries.default_keys, long_values)

    def save(self, end_key: bytes) -> list[PendingFile]:
        """Save both files as covering the keys from the start key to `end_key` (raw user keys)."""
        # The write CF has all keys, and br requires the same end key for both files.
        end_key = self._write.bounded(end_key)
        self._default.start_ts = self._write.start_ts
        return [*self._default.save(end_key), *self._write.save(end_key)]

    def abandon(self) -> None:
        """Delete both unfinished files."""
        self._write.abandon()
        self._default.abandon()


class RawWriter:
    """A writer of a RawKV range's records to one SST file."""

    def __init__(
        self,
        task: ScanTask,
        saver: Saver,
        brange: BackupRange,
        raw_start_key: bytes,
        times: CommitTimes | None,
    ) -> None:
        unix_ms = time.time_ns() // 1_000_000
        self._file = FamilyFile(task, saver, brange, raw_start_key, unix_ms, task.family, times)
        self._api_version = task.api_version
        if brange.is_raw:
            self._file.content = ContentHash(task.content_key)

    @property
    def total_kvs(self) -> int:
        """The number of records written so far."""
        return self._file.accounting.total_kvs

    @property
    def total_bytes(self) -> int:
        """The uncompressed bytes written so far."""
        return self._file.accounting.total_bytes

    def write(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Append records, whose keys are data keys, and update the checksums."""
        self._file.write(keys, values)
        account_raw(self._file.accounting, keys, values, self._api_version)
        if self._file.content is not None:
            self._file.content.add(keys, values)

    def save(self, end_key: bytes) -> list[PendingFile]:
        """Save the file as covering the keys from the start key to `end_key`."""
        return self._file.save(self._file.bounded(end_key))

    def abandon(self) -> None:
        """Delete the unfinished file."""
        self._file.abandon()
