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
    """The store's state at the backup chain's end differs from the chain, which must be read."""


class ChangedScanner(EntryScanner):
    """A scanner of the entries visible at `end_ts` that a backup chain ending at `since` is
    missing.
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
        """Prepare the scan; `chain` is the chain's records, or its key digest (see `NewerRecords`).

        All visible keys are added to `shown_keys` during the scan. `secret` keys the digests.
        """
        super().__init__(database, lower, upper, _ANY_TIME, end_ts)
        self._shown = EntryScanner(database, lower, upper, 0, end_ts, deletes_after=since)
        self.shown_keys = KeySum(secret)
        if isinstance(chain, bytes):
            self._writes = NewerRecords(self._shown, since, chain, KeySum(secret), self.shown_keys)
        else:
            self._writes = ChangedRecords(self._shown.shown(), chain, WRITES, self.shown_keys)

    def count_decided(self, decider: Decider) -> None:
        self._shown.count_decided(decider)

    @property
    def newest_ts(self) -> int:
        return self._shown.newest_ts


class NewerRecords:
    """A scan of the visible records committed after `since`, which proves that nothing else
    changed.

    Until GC removes old versions, a store can still show its state at `since`. If the digest of
    those keys equals the backup chain's, all changes are commits after `since`, and the chain need
    not be read. This is known only at the end of the scan.
    """

    def __init__(
        self,
        store: EntryScanner,
        since: int,
        chain_digest: bytes,
        past_sum: KeySum,
        present_sum: KeySum,
    ) -> None:
        """Prepare the scan; puts visible at `since` go into `past_sum`, current
        ones `present_sum`.
        """
        self._reads, self._since, self._chain_digest = store.reads(), np.uint64(since), chain_digest
        self._past, self._present = DecidedKeys(), store.picker
        self._past_sum, self._present_sum = past_sum, present_sum

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next keys and records, or None; raise OtherPastError if
        the final proof fails.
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
        """Add a batch to both digests, and return the rows that are visible and
        newer than `since`.
        """
        picked, numbers = self._present.look_at(keys, values), self._present_sum.numbers(keys)
        is_shown = np.zeros(len(keys), np.bool_)
        is_shown[picked.candidates.take(picked.rows)] = True
        is_put, is_old = picked.types == PUT, picked.keys.commit_ts <= self._since
        decided = is_old & (is_put | (picked.types == DELETE))
        was_shown = decided & self._past.undecided(picked.keys.is_new, decided)
        self._past.go_on(picked.keys.is_new, decided)
        self._past_sum.add_numbers(numbers[was_shown & is_put])
        self._present_sum.add_numbers(numbers[is_shown & is_put])
        return np.flatnonzero(is_shown & ~is_old)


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
        """Prepare the scan; `layout.start_ts` is the end of the backup chain."""
        self._shown = RawScanner(database, family, lower, upper, layout, shows_all=True)
        self._records = ChangedRecords(_batches(self._shown), chain, RAW_PAIRS, KeySum())

    @property
    def newest_ts(self) -> int:
        return self._shown.newest_ts

    def scan_batch(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next (data keys, values), or None; raise the errors of
        `ChangedRecords.take`.
        """
        return self._records.take()


def _batches(scanner: RawScanner) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    while (batch := scanner.scan_batch()) is not None:
        yield batch
