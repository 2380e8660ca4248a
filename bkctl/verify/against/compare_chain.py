"""Compare the data at the end of a backup chain with a store's data at the same timestamp.

This deliberately shares no code with the scans that select the records for a backup.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.mvcc.format.raw_value import parse_raw_value
from bkctl.mvcc.format.write import DELETE, PUT, parse_write
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.sst.check.validation import BATCH_BYTES
from bkctl.store.datadir.store_ident import API_V1, API_V2, expired_by
from bkctl.store.db.database import Database
from bkctl.store.scan.batch_scan import ColumnScan
from bkctl.user_data import private_key
from bkctl.verify.against.batches import Batch
from bkctl.verify.against.causes import DifferenceCause
from bkctl.verify.against.chain_feed import ChainFeed, Record
from bkctl.verify.against.compare_backup import (
    Comparison,
    data_bounds,
    decode_user_key,
    differing_keys,
)
from bkctl.verify.against.difference_counts import DifferenceCounter, KeyDifference
from bkctl.verify.against.differences import NOT_IN_STORE
from bkctl.verify.against.feeds import BackupDamagedError, file_batches
from bkctl.verify.against.segments import ChainPart, ComparedRange, Layer, SnapshotSpec
from bkctl.verify.files.file import DEFAULT, WRITE, Advance, Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

# The incremental backups of a chain share this budget for their batches in a column family.
_INCREMENTAL_BYTES = 16 << 20

OpenBackup = Callable[[str], BackupDir]
"""Returns a backup's directory, given its name."""

_EXPIRY_SIZE = 8
_HAS_EXPIRY, _IS_DELETED = 1, 2


def compare_chain(
    segment: ComparedRange,
    chain: ChainPart,
    open_backup: OpenBackup,
    database: Database,
    snapshot: SnapshotSpec,
    advance: Advance,
    cipher: Cipher | None = None,
) -> Comparison:
    """Compare one key range of a backup chain with the store, counting differences by cause.

    A corrupt backup file ends the comparison of the range and is returned as a finding. Raise
    CorruptionError if the store is corrupt, or StorageError.
    """
    bounds = data_bounds(segment, snapshot)
    layers = _Layers(chain, open_backup, bounds, snapshot.suffix, cipher)
    feed = ChainFeed(
        layers.read(snapshot.family if snapshot.is_raw else WRITE),
        [] if snapshot.is_raw else layers.read(DEFAULT),
        snapshot.suffix,
        partial(visible_records, snapshot),
    )
    judge, counter = CauseFinder(database, snapshot, chain, bounds[1]), DifferenceCounter()
    findings: tuple[Finding, ...] = ()
    try:
        for user_key, what in differing_keys(feed, database, segment, snapshot, advance):
            found = KeyDifference(decode_user_key(user_key, snapshot), what)
            cause = judge.cause_of(user_key, found, feed.newest(user_key))
            counter.add(replace(found, cause=cause))
    except BackupDamagedError as e:
        findings = e.findings
    return Comparison(0, (), findings, counter.counts())


class _Layers:
    """Reads the records in one key range from each backup of a chain.

    The range is given as RocksDB data keys. SST files are opened only when they are needed.
    """

    def __init__(
        self,
        chain: ChainPart,
        open_backup: OpenBackup,
        bounds: tuple[bytes, bytes],
        suffix: int,
        cipher: Cipher | None,
    ) -> None:
        self._open, self._bounds, self._cipher = open_backup, bounds, cipher
        self._chain, self._suffix = chain, suffix

    def read(self, family: str) -> list[Iterator[Batch]]:
        """Return a list with one iterator per backup, each over its records in the CF `family`."""
        return [self._read(layer, family) for layer in self._chain.layers]

    def _read(self, layer: Layer, family: str) -> Iterator[Batch]:
        backup_dir, layers = self._open(layer.backup), self._chain.layers
        share = min(BATCH_BYTES, _INCREMENTAL_BYTES // len(layers))
        batch_bytes = BATCH_BYTES if layer is layers[0] else share
        for file in layer.files:
            if file.cf != family:
                continue
            try:
                with contextlib.ExitStack() as opened:
                    yield from file_batches(
                        file,
                        backup_dir,
                        self._bounds,
                        self._suffix,
                        opened,
                        self._cipher,
                        batch_bytes,
                    )
            except BackupDamagedError as e:
                if layer.backup == self._chain.newest:
                    raise
                # Prefix the files of base backups with the backup's name.
                raise BackupDamagedError(
                    *(replace(each, file=f"{layer.backup}/{each.file}") for each in e.findings)
                ) from None


# The cause of a difference follows from the commit timestamps of the key's versions:
#
# chain   store, up to the end   after the end   cause
# 10      -                      -               gone: deleted before or after the backup
# 10      -                      30              changed later, if GC may have removed version 10
# 10      20                     any             the chain is missing a commit
# 20      10                     -               the chain has a version that the store never had


class CauseFinder:
    """Explains why a key differs between a backup chain and a store, using its MVCC history.

    Ask about keys in ascending order. They must be below `upper`, the RocksDB key at which the
    compared range ends. Methods raise CorruptionError if the store is corrupt.
    """

    def __init__(
        self, database: Database, snapshot: SnapshotSpec, chain: ChainPart, upper: bytes
    ) -> None:
        self._snapshot, self._chain = snapshot, chain
        family = snapshot.family if snapshot.is_raw else WRITE
        self._histories = Histories(database, family, upper)

    def cause_of(
        self, user_key: bytes, found: KeyDifference, record: Record | None
    ) -> DifferenceCause:
        """Determine why a key differs between the backup chain and the store.

        `found` describes the difference. `record` is the key's newest record in the chain, or None
        if the chain does not have the key.
        """
        if found.what == NOT_IN_STORE and self._has_expired(record):
            return DifferenceCause.EXPIRED_SINCE
        if self._snapshot.has_plain_keys:
            return DifferenceCause.UNKNOWN  # these key-value pairs have no timestamps
        known_ts = 0 if record is None else decode_ts(record[0][-TS_SIZE:])
        stored_ts, has_newer = self._newest_change(user_key)
        if has_newer and self._chain.is_collected and record is None:
            # A compaction can remove a delete that was replaced, before the put that it hides.
            return DifferenceCause.CHANGED_SINCE
        if stored_ts > known_ts:
            return self._why_missed(found.raw_key, stored_ts)
        if stored_ts == known_ts:
            return DifferenceCause.UNKNOWN
        if has_newer and self._chain.may_be_collected:
            return DifferenceCause.CHANGED_SINCE
        is_uncommitted = self._is_doubtful(DifferenceCause.UNCOMMITTED, found.raw_key, known_ts)
        if stored_ts:
            return DifferenceCause.UNCOMMITTED if is_uncommitted else DifferenceCause.UNKNOWN
        return DifferenceCause.GONE_UNCOMMITTED if is_uncommitted else DifferenceCause.GONE

    def _has_expired(self, record: Record | None) -> bool:
        snapshot = self._snapshot
        if record is None or not snapshot.is_raw or snapshot.api_version == API_V1:
            return False
        value = parse_raw_value(record[1], snapshot.api_version)
        return value.has_expired(self._chain.seen_at)

    def _why_missed(self, raw_key: bytes, commit_ts: int) -> DifferenceCause:
        if self._is_doubtful(DifferenceCause.MINORITY, raw_key, commit_ts):
            return DifferenceCause.MINORITY
        return DifferenceCause.LATE if commit_ts <= self._chain.since else DifferenceCause.MISSED

    def _is_doubtful(self, cause: DifferenceCause, raw_key: bytes, commit_ts: int) -> bool:
        return any(doubt.is_of(cause, raw_key, commit_ts) for doubt in self._chain.doubts)

    def _newest_change(self, user_key: bytes) -> tuple[int, bool]:
        """Look up a key's puts and deletes in the store, and return (commit_ts, has_newer).

        `commit_ts` belongs to the last put or delete up to the backup's end timestamp; it is 0 if
        there is none. `has_newer` is True if the key was also put or deleted after that timestamp.
        """
        has_newer = False
        for commit_ts, value in self._histories.of(user_key):
            if self._snapshot.is_raw or self._is_change(user_key, value):
                if commit_ts <= self._snapshot.end_ts:
                    return commit_ts, has_newer
                has_newer = True
        return 0, has_newer

    def _is_change(self, user_key: bytes, value: bytes) -> bool:
        try:
            record = parse_write(value)
        except CorruptionError as e:
            raise CorruptionError(
                f"the store is corrupt: {e} at key {private_key(user_key)}"
            ) from None
        is_collected = record.collected_at(self._snapshot.end_ts)
        return record.write_type in (PUT, DELETE) and not is_collected


# Keys are looked up in key order. If they are close together, one scan continues from key to key;
# if they are far apart, a new scan starts, so that the data between them is not read.

_NOTHING = ByteStrings.of([]), ByteStrings.of([])


class Histories:
    """Looks up all MVCC versions of individual keys in one column family of a store.

    Keys must be looked up in ascending order, and be below the RocksDB data key `upper`.
    """

    def __init__(self, database: Database, family: str, upper: bytes) -> None:
        self._database, self._family, self._upper = database, family, upper
        self._scan: ColumnScan | None = None
        self._keys, self._values = _NOTHING
        self._has_ended = False

    def of(self, user_key: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield (timestamp, value) for each MVCC version of a key in the store, newest first.

        Raise CorruptionError if the store is corrupt.
        """
        row = self._seek(user_key)
        while True:
            if row == len(self._keys):
                if not self._take():
                    return
                row = 0
            key = self._keys[row]
            if key[:-TS_SIZE] != user_key:
                return
            yield decode_ts(key[-TS_SIZE:]), self._values[row]
            row += 1

    def _seek(self, user_key: bytes) -> int:
        """Return the index in the buffered records at which a key's MVCC versions start.

        If the key has none, return the index at which they would start.
        """
        is_near = self._scan is not None and (
            self._reaches(user_key) or not self._take() or self._reaches(user_key)
        )
        if not is_near:
            self._begin_at(user_key)
        return bisect_left(range(len(self._keys)), user_key, key=self._keys.__getitem__)

    def _reaches(self, user_key: bytes) -> bool:
        return bool(len(self._keys)) and self._keys[len(self._keys) - 1] >= user_key

    def _begin_at(self, user_key: bytes) -> None:
        self._scan = self._database.scan_columns(self._family, user_key, self._upper)
        self._take()

    def _take(self) -> bool:
        """Replace the buffered records with the next batch from the store, and return True.

        If there are no more records, leave the buffer as it is and return False.
        """
        if self._scan is None or self._has_ended:
            return False
        read = self._scan.take()
        if read is None:
            self._has_ended = True
            return False
        self._keys, self._values = read
        return True


def visible_records(snapshot: SnapshotSpec, values: ByteStrings) -> Mask:
    """Return a mask of the write records or RawKV values that are visible at `snapshot.end_ts`.

    An empty write record counts as visible, so that it is reported as a difference. Raise
    CorruptionError for a RawKV value that is invalid for the API version.
    """
    visible = np.ones(len(values), np.bool_)
    if not snapshot.is_raw:
        rows = np.flatnonzero(values.lengths)
        visible[rows] = values.data.take(values.starts[rows]) == PUT
    elif (by := expired_by(snapshot.end_ts, snapshot.api_version)) is not None:
        visible = _live_raw_values(values, snapshot.api_version, by)
    return visible


def _live_raw_values(values: ByteStrings, api_version: int, by: int) -> Mask:
    """Return a mask of the RawKV values that are neither deleted nor expired at Unix time `by`."""
    flags_size = int(api_version == API_V2)
    flags = np.full(len(values), _HAS_EXPIRY, np.uint8)
    if flags_size:
        rows = np.flatnonzero(values.lengths)
        flags[rows] = values.take(rows).last(1).ravel()
    expires = flags & _HAS_EXPIRY != 0
    is_invalid = values.lengths < flags_size + _EXPIRY_SIZE * expires
    is_invalid |= flags > _HAS_EXPIRY | _IS_DELETED
    if is_invalid.any():
        parse_raw_value(values[int(is_invalid.argmax())], api_version)  # raises with the reason
    expiries = values.take(expires).trimmed(0, flags_size).words(-_EXPIRY_SIZE, ">")
    live: Mask = flags & _IS_DELETED == 0
    live[expires] &= (expiries == 0) | (expiries > by)
    return live
