"""Scans of what a store shows and a chain of backups does not, as the scans of a store are."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from bkctl.codec.strings import I64, ByteStrings
from bkctl.errors import BkctlError
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.changed_records import (
    ENOUGH,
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


class OtherPastError(BkctlError):
    """As of a chain's end a store shows something else than the chain: that has to be read."""


class ChangedScanner(EntryScanner):
    """Scans what a store shows at `end_ts`, and a chain that ended at `since` does not."""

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
        """`chain` is its records, or only the sum of its keys: see `NewerRecords`.

        All keys that the store shows are counted into `shown_keys` on the way. Sums have `secret`.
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
    """A scan of what is shown and was committed after `since`, which proves that to be all.

    Until garbage is taken out of its files, a store still shows what it did at `since`. If the keys
    of then come to the sum that the chain has, nothing came or went but by commits since, and the
    chain need not be read. That is known only at the end.
    """

    def __init__(
        self, store: EntryScanner, since: int, known: bytes, then: KeySum, now: KeySum
    ) -> None:
        """The keys of puts that are shown at both times are counted into `then` and `now`."""
        self._reads, self._since, self._known = store.reads(), np.uint64(since), known
        self._past, self._present = DecidedKeys(), store.picker
        self._then, self._now = then, now

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """The next keys and records; OtherPastError in place of an end that proves nothing."""
        keys: list[bytes] = []
        values: list[bytes] = []
        while len(keys) < ENOUGH and (read := next(self._reads, None)) is not None:
            newer = self._newer(*read)
            keys += read[0].take(newer).tolist()
            values += read[1].take(newer).tolist()
        if keys:
            return ByteStrings.of(keys), ByteStrings.of(values)
        # No delete tells of a key that a fence hides; so in the past, fences need no look.
        if self._present.has_fenced or self._then.digest() != self._known:
            raise OtherPastError("the store no longer shows what the base has")
        return None

    def _newer(self, keys: ByteStrings, values: ByteStrings) -> I64:
        """Count a read into both sums; which of its versions are shown, and newer."""
        picked, numbers = self._present.look_at(keys, values), self._now.numbers(keys)
        is_shown = np.zeros(len(keys), np.bool_)
        is_shown[picked.candidates.take(picked.rows)] = True
        is_put, is_old = picked.types == PUT, picked.keys.commit_ts <= self._since
        decided = is_old & (is_put | (picked.types == DELETE))
        was_shown = decided & self._past.undecided(picked.keys.is_new, decided)
        self._past.go_on(picked.keys.is_new, decided)
        self._then.add_numbers(numbers[was_shown & is_put])
        self._now.add_numbers(numbers[is_shown & is_put])
        return np.flatnonzero(is_shown & ~is_old)


class ChangedRawScanner:
    """Scans the raw pairs of API V2 that a store shows and a chain does not."""

    def __init__(
        self,
        database: Database,
        family: str,
        lower: bytes,
        upper: bytes,
        layout: RawLayout,
        chain: RecordSource,
    ) -> None:
        """The layout's start is where the chain ended."""
        self._shown = RawScanner(database, family, lower, upper, layout, shows_all=True)
        self._records = ChangedRecords(_batches(self._shown), chain, RAW_PAIRS, KeySum())

    @property
    def newest_ts(self) -> int:
        return self._shown.newest_ts

    def scan_batch(self) -> tuple[ByteStrings, ByteStrings] | None:
        """The next (data keys, values); None at the end. Raises as both sides do."""
        return self._records.take()


def _batches(scanner: RawScanner) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    while (batch := scanner.scan_batch()) is not None:
        yield batch
