"""Compare a key range of one backup with a store, record by record.

Both sides are read in sorted batches, and compared up to the last key that both have reached.
Records are equal if a reader sees the same data: the store may have added an overlapped-rollback
flag or a GC fence to a record since the backup.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.store.db.database import Database
from bkctl.verify.against.difference_counts import SHOWN_DIFFERENCES, Counts, KeyDifference
from bkctl.verify.against.differences import NOT_IN_STORE, Found, is_same_record, merge_records
from bkctl.verify.against.feeds import (
    BackupDamagedError,
    BackupFeed,
    BackupRecords,
    Feed,
    StoreFeed,
    common_bound,
    file_batches,
    raw_batches,
    steps,
)
from bkctl.verify.against.segments import ComparedRange, SnapshotSpec
from bkctl.verify.files.file import DEFAULT, WRITE, Advance, Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class Comparison(Struct, frozen=True):
    """The result of comparing one key range of a backup with a store.

    - `total`: the number of keys that differ.
    - `first`: the first few of those keys, as examples.
    - `findings`: the backup files that cannot be read, each with the reason.
    - `causes`: if a backup chain was compared, the differing keys grouped by cause. `total`
      and `first` are then not used.
    - `last`: the last of the `total` keys.
    """

    total: int
    first: tuple[KeyDifference, ...]
    findings: tuple[Finding, ...] = ()
    causes: Counts = {}
    last: bytes = b""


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
    bounds = data_bounds(segment, snapshot)
    total = 0
    first: list[KeyDifference] = []
    with contextlib.ExitStack() as opened:
        files = {
            file.cf: file_batches(file, backup_dir, bounds, snapshot.suffix, opened, cipher)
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
                # For RawKV data the compared key includes its timestamp.
                key = user_key[:-TS_SIZE] if snapshot.has_versions else user_key
                if len(first) < SHOWN_DIFFERENCES:
                    first.append(KeyDifference(decode_user_key(key, snapshot), what))
        except BackupDamagedError as e:
            return Comparison(total, tuple(first), e.findings)
    return Comparison(total, tuple(first), last=decode_user_key(key, snapshot) if total else b"")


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
    backup: BackupRecords,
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
        return _compare_txn(store, backup, advance)
    pairs = Feed(raw_batches(database, snapshot, lower, upper), backup.suffix)
    return _compare_raw(pairs, backup, advance)


def _compare_raw(store: Feed, backup: BackupRecords, advance: Advance) -> Found:
    while (bound := common_bound((store, backup))) is not None:
        ours = store.take(bound)
        yield from merge_records(ours, backup.take(bound), backup.suffix)
        advance(len(ours), ours.size())


def _compare_txn(store: StoreFeed, backup: BackupRecords, advance: Advance) -> Found:
    """Compare a backup's transactional data with a store's, in the write and default CFs."""
    while (bound := common_bound((store, backup))) is not None:
        ours = store.take(bound)
        found = dict(merge_records(ours, backup.take(bound), TS_SIZE, is_same_record))
        advance(len(ours), ours.size())
        long_values = [Feed(side.long_values(bound), TS_SIZE) for side in (store, backup)]
        for values, backup_values in steps(long_values):
            for user_key, what in merge_records(values, backup_values, TS_SIZE):
                # A key whose record and value both differ counts as one difference.
                found.setdefault(user_key, what)
            advance(0, int(values.values.lengths.sum()))
        yield from sorted(found.items())
    for batch in backup.long_values(b"\xff"):
        yield from ((key[:-TS_SIZE], NOT_IN_STORE) for key in batch.keys.tolist())
