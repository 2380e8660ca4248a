"""Provides scanners that return only the differences between a store and a backup chain."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from bkctl.codec.strings import I64, ByteStrings
from bkctl.errors import BkctlError
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.changed_records import (
    MIN_BATCH_RECORDS,
    RAW_PAIRS,
    WRITES,
    ChangedRecords,
    RecordSource,
)
from bkctl.mvcc.scan.lock_resolution import Decider
from bkctl.mvcc.scan.raw_scan import RawLayout, RawScanner
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.mvcc.scan.visible_versions import DecidedKeys
from bkctl.store.db.database import Database

_ANY_TIME = 1


class BaseMismatchError(BkctlError):
    """Raised if the store's data at the base backup's timestamp differs from the backup chain.

    The caller must then read the chain and compare it with the store key by key.
    """


class ChangedScanner(EntryScanner):
    """A scanner of the changes that an incremental backup must add to its backup chain.

    It compares the store as of `end_ts` with the chain, which ends at the timestamp `since`.
    """

    def __init__(
        self,
        database: Database,
        lower: bytes,
        upper: bytes,
        since: int,
        end_ts: int,
        chain: RecordSource | bytes,
        secret: bytes,
    ) -> None:
        """Prepare to scan the data key range `[lower, upper)` for changes since the previous
        backup.

        - `since`, `end_ts`: the timestamps of the previous backup and of the new one.
        - `chain`: the content of the earlier backups, either as a scan of their records or as a
          digest of their keys.
        - `secret`: the key for keyed hashing of that digest, and of the attribute `shown_keys`, a
          digest to which the scan adds all visible keys.
        """
        super().__init__(database, lower, upper, _ANY_TIME, end_ts)
        self._visible = EntryScanner(database, lower, upper, 0, end_ts, deletes_after=since)
        self.shown_keys = KeySum(secret)
        if isinstance(chain, bytes):
            self._writes = NewerRecords(
                self._visible, since, chain, KeySum(secret), self.shown_keys
            )
        else:
            self._writes = ChangedRecords(self._visible.shown(), chain, WRITES, self.shown_keys)

    def count_decided(self, decider: Decider) -> None:
        self._visible.count_decided(decider)

    @property
    def newest_ts(self) -> int:
        return self._visible.newest_ts


class NewerRecords:
    """A fast scan for an incremental backup, which returns what was committed since the last one.

    Commit timestamps do not reveal every change: GC may have removed a delete, for example. So the
    scan also hashes the keys that the store shows as of the last backup. If the hash equals that of
    the earlier backups' keys, nothing was missed, and those backups need not be read. Otherwise,
    `take` raises BaseMismatchError at the end of the scan.
    """

    def __init__(
        self,
        store: EntryScanner,
        since: int,
        chain_digest: bytes,
        past_sum: KeySum,
        present_sum: KeySum,
    ) -> None:
        """Prepare to scan `store` for records committed after `since`, the last backup's timestamp.

        - `chain_digest`: the digest of the keys that the earlier backups would restore.
        - `past_sum`: a digest to which the scan adds the store's keys as of `since`. It must end up
          equal to `chain_digest`.
        - `present_sum`: a digest to which the scan adds the store's keys as of the new backup.
        """
        self._reads, self._since, self._chain_digest = store.reads(), np.uint64(since), chain_digest
        self._past, self._present = DecidedKeys(), store.picker
        self._past_sum, self._present_sum = past_sum, present_sum

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of changed keys and their write records, or None at the end.

        Raise BaseMismatchError instead of returning None if the scan may have missed changes. That
        is so if the store's data as of the last backup differs from what the earlier backups hold.
        """
        keys: list[bytes] = []
        values: list[bytes] = []
        while len(keys) < MIN_BATCH_RECORDS and (read := next(self._reads, None)) is not None:
            newer = self._newer(*read)
            keys += read[0].take(newer).tolist()
            values += read[1].take(newer).tolist()
        if keys:
            return ByteStrings.of(keys), ByteStrings.of(values)
        # A GC fence removes a key without a delete, so any fence fails the proof. That is why the
        # past state needs no fence check.
        if self._present.has_fenced or self._past_sum.digest() != self._chain_digest:
            raise BaseMismatchError(
                "the store's data at the base backup's timestamp no longer matches the base backup"
            )
        return None

    def _newer(self, keys: ByteStrings, values: ByteStrings) -> I64:
        """Return the indexes of the write records in a batch that belong in the incremental backup.

        Also update two digests: of the keys that were visible at the last backup's timestamp, and
        of those visible at the new backup's timestamp.
        """
        picked, numbers = self._present.look_at(keys, values), self._present_sum.numbers(keys)
        is_visible = np.zeros(len(keys), np.bool_)
        is_visible[picked.candidates.take(picked.rows)] = True
        is_put, is_old = picked.types == PUT, picked.keys.commit_ts <= self._since
        decided = is_old & (is_put | (picked.types == DELETE))
        was_visible = decided & self._past.undecided(picked.keys.is_new, decided)
        self._past.carry_over(picked.keys.is_new, decided)
        self._past_sum.add_numbers(numbers[was_visible & is_put])
        self._present_sum.add_numbers(numbers[is_visible & is_put])
        return np.flatnonzero(is_visible & ~is_old)


class ChangedRawScanner:
    """A scanner of the RawKV API V2 data that differs between a store and a backup chain."""

    def __init__(
        self,
        database: Database,
        family: str,
        lower: bytes,
        upper: bytes,
        layout: RawLayout,
        chain: RecordSource,
    ) -> None:
        """Prepare to scan the RawKV keys in `[lower, upper)` for changes since the previous backup.

        `chain` is a scan of the records in the earlier backups, and `layout.start_ts` is the
        timestamp of the latest of these backups.
        """
        self._visible = RawScanner(database, family, lower, upper, layout, shows_all=True)
        self._records = ChangedRecords(_batches(self._visible), chain, RAW_PAIRS, KeySum())

    @property
    def newest_ts(self) -> int:
        return self._visible.newest_ts

    def scan_batch(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of changed RawKV data keys and values, or None at the end.

        Raise NoBaseError if the backup chain cannot serve as a base.
        """
        return self._records.take()


def _batches(scanner: RawScanner) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    while (batch := scanner.scan_batch()) is not None:
        yield batch
