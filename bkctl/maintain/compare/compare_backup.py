"""Compare a key range of one backup with a store, record by record.

Both sides are read in key order, in chunks, and compared up to the last key that both have reached.
Records are equal if a reader sees the same data: the store may have added an overlapped-rollback
flag or a GC fence to a record since the backup.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.maintain.check.file import DEFAULT, WRITE, Advance, Finding
from bkctl.maintain.compare.difference_counts import SHOWN_DIFFERENCES, Counts, KeyDifference
from bkctl.maintain.compare.differences import (
    NOT_IN_STORE,
    Chunk,
    Found,
    is_equal,
    is_same_record,
    merge_records,
)
from bkctl.maintain.compare.feeds import (
    BackupDamagedError,
    BackupFeed,
    Feed,
    StoreFeed,
    common_bound,
    file_chunks,
    raw_chunks,
)
from bkctl.maintain.compare.segments import ComparedRange, SnapshotSpec
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.store.db.database import Database

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher


class Comparison(Struct, frozen=True):
    """The result of comparing one key range of a backup with a store.

    - `total`: the number of keys that differ.
    - `first`: the first few of those keys, as examples.
    - `findings`: the backup files that cannot be read, each with the reason.
    - `causes`: if a backup chain was compared, the differing keys grouped by cause. `total`
      and `first` are then not used.
    """

    total: int
    first: tuple[KeyDifference, ...]
    findings: tuple[Finding, ...] = ()
    causes: Counts = {}


def compare_segment(
    segment: ComparedRange,
    backup_dir: BackupDir,
    database: Database,
    snapshot: SnapshotSpec,
    advance: Advance,
    cipher: Cipher | None = None,
) -> Comparison:
    """Compare one key range of a backup with the store, and return the differences.

    A corrupt backup file ends the comparison of the range and is returned as a finding. Raise
    CorruptionError if the store is corrupt, or StorageError.
    """
    lower, upper = data_bounds(segment, snapshot)
    total = 0
    first: list[KeyDifference] = []
    with contextlib.ExitStack() as opened:
        files = {
            file.cf: file_chunks(file, backup_dir, lower, upper, opened, cipher)
            for file in segment.files
        }
        if snapshot.is_raw:
            backup = BackupFeed(files.get(snapshot.family, iter(())), 0)
        else:
            long_values = files.get(DEFAULT, iter(()))
            backup = BackupFeed(files.get(WRITE, iter(())), TS_SIZE, long_values)
        try:
            for user_key, what in differing_keys(backup, database, segment, snapshot, advance):
                total += 1
                if len(first) < SHOWN_DIFFERENCES:
                    # For RawKV data the compared key includes its timestamp.
                    key = user_key[:-TS_SIZE] if snapshot.has_versions else user_key
                    first.append(KeyDifference(decode_user_key(key, snapshot), what))
        except BackupDamagedError as e:
            return Comparison(total, tuple(first), e.findings)
    return Comparison(total, tuple(first))


def data_bounds(segment: ComparedRange, snapshot: SnapshotSpec) -> tuple[bytes, bytes]:
    """Return the bounds `[lower, upper)` of a compared key range, encoded as RocksDB data keys."""
    bounds = EntryBounds(
        segment.start_key,
        segment.end_key,
        snapshot.start_ts,
        snapshot.end_ts,
        snapshot.has_plain_keys,
    )
    return bounds.lower(), bounds.upper()


def decode_user_key(user_key: bytes, snapshot: SnapshotSpec) -> bytes:
    """Convert a RocksDB data key that has no timestamp to a raw user key.

    A key that cannot be decoded is returned unchanged.
    """
    if snapshot.has_plain_keys:
        return user_key[1:]
    try:
        return decode_data_key(user_key)
    except CorruptionError:
        return user_key


def differing_keys(
    backup: BackupFeed,
    database: Database,
    segment: ComparedRange,
    snapshot: SnapshotSpec,
    advance: Advance,
) -> Found:
    """Compare a backup with a store in one key range, and iterate over the keys that differ.

    Each item is (user key, description of the difference), in key order.
    """
    lower, upper = data_bounds(segment, snapshot)
    if not snapshot.is_raw:
        store = StoreFeed(database, lower, upper, snapshot)
        return _TxnComparison(store, backup, advance).run()
    pairs = Feed(raw_chunks(database, snapshot, lower, upper), backup.suffix)
    return _compare_raw(pairs, backup, advance)


def _compare_raw(store: Feed, backup: BackupFeed, advance: Advance) -> Found:
    while (bound := common_bound((store, backup))) is not None:
        ours, theirs = store.take(bound), backup.take(bound)
        if not is_equal(ours, theirs):
            yield from merge_records([ours], [theirs], backup.suffix)
        backup.forget(bound)
        advance(len(ours[0]), sum(map(len, ours[0])) + sum(map(len, ours[1])))


class _TxnComparison:
    """Compares a backup's transactional data with a store's, in the write and default CFs."""

    def __init__(self, store: StoreFeed, backup: BackupFeed, advance: Advance) -> None:
        self._store, self._backup = store, backup
        self._advance = advance

    def run(self) -> Found:
        """Yield (user key, description) for each key that differs between store and backup."""
        while (bound := common_bound((self._store, self._backup))) is not None:
            yield from self._compare_up_to(bound)
            self._backup.forget(bound)
        yield from (
            (key[:-TS_SIZE], NOT_IN_STORE)
            for keys, _ in self._backup.long_values(b"\xff")
            for key in keys
        )

    def _compare_up_to(self, bound: bytes) -> Found:
        ours, theirs = self._store.take(bound), self._backup.take(bound)
        found: dict[bytes, str] = {}
        if not is_equal(ours, theirs):
            found.update(merge_records([ours], [theirs], TS_SIZE, is_same_record))
        long_bytes = 0

        def counted(chunks: Iterator[Chunk]) -> Iterator[Chunk]:
            nonlocal long_bytes
            for chunk in chunks:
                long_bytes += sum(map(len, chunk[1]))
                yield chunk

        values = merge_records(
            counted(self._store.long_values(bound)), self._backup.long_values(bound), TS_SIZE
        )
        for user_key, what in values:
            # A key whose record and value both differ counts as one difference.
            found.setdefault(user_key, what)
        yield from sorted(found.items())
        self._advance(len(ours[0]), sum(map(len, chain(*ours))) + long_bytes)
