"""Scans the entries of a key range that are visible at end_ts, in batches of 1,024.

The scanner checks locks, reads versions, selects the visible ones with
`bkctl.mvcc.scan.visible_versions`, and fetches their default CF values.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Protocol

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.entry_batch import BATCH_LIMIT, EntryBatch, EntrySegment
from bkctl.mvcc.format.keys import MAX_TS, decode_data_key
from bkctl.mvcc.format.lock import (
    LOCK_REMEDY,
    BlockedError,
    BlockingLock,
    DecidedLock,
    Lock,
    parse_lock,
)
from bkctl.mvcc.format.lock_summary import summarize_locks
from bkctl.mvcc.scan.default_cf_values import LongValues
from bkctl.mvcc.scan.lock_bypass import Bypass
from bkctl.mvcc.scan.lock_resolution import Decider, WithDecided, committed_records
from bkctl.mvcc.scan.visible_versions import Picker
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.store.db.database import Database
from bkctl.user_data import private_key

_LOCKS_AT_A_TIME = 1024
# Limit the batch size, because a scan can only be stopped or report progress between batches.
_LONG_BATCH_BYTES = 16 << 20


class Writes(Protocol):
    """The interface of a scan that supplies write CF records, in batches and in key order."""

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of keys and records, or None at the end."""


class EntryScanner:
    """A scanner of the versions visible at `end_ts` and committed after `start_ts`.

    It reads the data key range `[lower, upper)` of a transactional store. The attribute `sieve` is
    an optional function that filters the versions that `scan_entries` returns.
    """

    sieve: Callable[[EntrySegment], EntrySegment | None] | None = None

    def __init__(
        self,
        database: Database,
        lower: bytes,
        upper: bytes,
        start_ts: int,
        end_ts: int,
        deletes_after: int | None = None,
    ) -> None:
        """Prepare to scan the data key range `[lower, upper)` for the versions visible at `end_ts`.

        Only versions committed after `start_ts` are returned, so 0 requests a full scan. A full
        scan normally omits deletes. If `deletes_after` is set, the scan returns the deletes
        committed after that timestamp.
        """
        self.picker = Picker(start_ts, end_ts, deletes_after)
        self._database = database
        self._lower, self._upper = lower, upper
        self._end_ts = end_ts
        # Versions outside the time range are not returned, and cannot hide versions inside it.
        window = None
        if 0 < start_ts < end_ts:
            window = Suffixes(MAX_TS - end_ts, MAX_TS - start_ts - 1)
        self._writes: Writes = database.scan_columns("write", lower, upper, window)
        self.long_values = LongValues(database, upper)
        self._pending: list[EntrySegment] = []
        self._pending_size = 0
        self.versions = 0

    @property
    def newest_ts(self) -> int:
        """The highest commit timestamp read so far, which can be too new for the backup."""
        return self.picker.newest_ts

    def check_locks(
        self, decider: Decider | None = None, bypass: Bypass | None = None
    ) -> list[DecidedLock]:
        """Check the scanned range for transaction locks that block a read at `end_ts`.

        Return the locks that `decider` could resolve. Their values are included in the scan if they
        were committed by `end_ts`. Raise KeyIsLockedError for the first lock that cannot be
        resolved, unless `bypass` shows that its transaction can only commit later.

        A transaction can have millions of locks, so one entry stands for those of a large one.
        """
        decided = summarize_locks(self._decide_locks(decider, bypass))
        if decider is not None and decided:
            self.count_decided(decider)
        return decided

    def _decide_locks(
        self, decider: Decider | None, bypass: Bypass | None
    ) -> Iterator[DecidedLock]:
        for data_key, value in self._locks():
            raw_key = decode_data_key(data_key)
            try:
                lock = _lock_at(data_key, value)
                if not lock.blocks(raw_key, self._end_ts):
                    continue
                if bypass is not None and lock.start_ts in bypass.known:
                    continue
                found = None if decider is None else decider.decide(raw_key, lock)
                if found is None and bypass is not None and bypass.learn(lock):
                    continue
            except CorruptionError as e:
                # Whether the lock or its primary's record is corrupt, this key is the one affected.
                e.raw_key = raw_key
                raise
            if found is None:
                raise _locked_error(raw_key, lock, decider)
            yield found

    def count_decided(self, decider: Decider) -> None:
        """Make the scan include writes that are committed but still stored as locks.

        `decider` tells whether and when each lock's transaction committed. Only commits up to the
        scan's `end_ts` are included.
        """
        records = committed_records(self._locks(), self._end_ts, decider)
        writes = self._database.scan("write", self._lower, self._upper)
        self._writes = WithDecided(writes, records)

    def _locks(self) -> Iterator[tuple[bytes, bytes]]:
        locks = self._database.scan("lock", self._lower, self._upper)
        while records := locks.take(_LOCKS_AT_A_TIME):
            yield from records

    def reads(self) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        """Yield unfiltered batches of keys and records from the write CF.

        Do not also call `scan_entries`, which consumes the same scan.
        """
        while (read := self._writes.take()) is not None:
            self.versions += len(read[0])
            yield read

    def shown(self) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        """Yield batches of the keys and write records that are visible at the backup timestamp."""
        for read in self.reads():
            if (segment := self.picker.pick(*read)) is not None:
                yield segment.keys, segment.values

    def scan_entries(self, room: int = 0, until: bytes | None = None) -> EntryBatch | None:
        """Return the next batch of key versions to back up, or None at the end of the scan.

        - `room`: the target size of the batch in bytes. Batches grow in steps of 1,024 versions, so
          the last step may exceed it. The size of default CF values is estimated from earlier ones.
        - `until`: a data key at which the scan pauses. A later call can continue from there.

        Raise CorruptionError if a record is corrupt.
        """
        while self._pending_size < BATCH_LIMIT and (until is None or self.picker.user_key < until):
            # Copy the few remaining entries, so that the previous read's buffers can be freed.
            self._pending = [segment.compact() for segment in self._pending]
            read = self._writes.take()
            if read is None:
                break
            self.versions += len(read[0])
            segment = self.picker.pick(*read)
            if segment is not None and self.sieve is not None:
                segment = self.sieve(segment)
            if segment is not None:
                self._pending.append(segment)
                self._pending_size += len(segment)
        size = self._count_before(until)
        if size > BATCH_LIMIT:
            size = min(size, self._batch_size(room))
        return self._next_batch(size) if size else None

    def _count_before(self, data_key: bytes | None) -> int:
        """Count the buffered key versions before `data_key`, or all of them if it is None."""
        count = self._pending_size
        if count and data_key is not None and self._pending[0].keys[0] >= data_key:
            return 0
        for segment in reversed(self._pending):
            keys = segment.keys
            if data_key is None or keys[len(keys) - 1] < data_key:
                break
            count -= len(keys) - bisect_left(range(len(keys)), data_key, key=keys.__getitem__)
        return count

    def _batch_size(self, room: int) -> int:
        full_batches = self._pending_size // BATCH_LIMIT
        if full_batches < 2:
            return BATCH_LIMIT
        if any(len(segment.default_keys) for segment in self._pending):
            expected = self.long_values.count_in(min(room, _LONG_BATCH_BYTES))
            if expected >= self._pending_size:
                return self._pending_size
            return BATCH_LIMIT * max(1, expected // BATCH_LIMIT)
        columns = [each for one in self._pending for each in (one.keys, one.short_values)]
        if sum(int(column.lengths.sum()) for column in columns) < room:
            return self._pending_size
        sizes = np.concatenate([segment.plain_sizes() for segment in self._pending])
        totals = np.cumsum(sizes)[BATCH_LIMIT - 1 :: BATCH_LIMIT][: full_batches - 1]
        return BATCH_LIMIT * (1 + int(np.count_nonzero(totals < room)))

    def _next_batch(self, size: int) -> EntryBatch:
        batch = EntryBatch()
        while self._pending and batch.size < size:
            segment = self._pending.pop(0)
            left = size - batch.size
            if len(segment) > left:
                self._pending.insert(0, segment.slice(left, len(segment)))
                segment = segment.slice(0, left)
            batch.add(segment)
        self._pending_size -= batch.size
        return batch


def _lock_at(data_key: bytes, value: bytes) -> Lock:
    try:
        return parse_lock(value)
    except CorruptionError as e:
        raise CorruptionError(
            f"{e} at key {private_key(data_key)}, so the transaction lock cannot be read"
        ) from None


def _locked_error(raw_key: bytes, lock: Lock, decider: Decider | None) -> BlockedError:
    why = "add --resolve-locks" if decider is None else decider.why_undecided(lock)
    error = BlockedError(
        f"key is locked: key {private_key(raw_key)}, primary {private_key(lock.primary)}, "
        f"start_ts {lock.start_ts}, ttl {lock.ttl} ms; {why}",
        remedy=LOCK_REMEDY,
    )
    error.raw_key, error.lock = raw_key, BlockingLock(raw_key, lock.primary, lock.start_ts)
    return error
