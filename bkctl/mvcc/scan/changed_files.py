"""Finds the changes in a key range by reading only its small SST files, if the large ones remain.

    last backup    overlay   |--a--|  |-b-|          read, and recorded as a digest of its records
                   bulk      |---x---|---y---|       recorded as a hash of the files' identities

    now            overlay   |----c----|  |-d-|      a and b were compacted, and more was written
                   bulk      |---x---|---y---|       not read

A backup records this state of the write CF only if the backup chain shows exactly the versions that
these files show at the end timestamp T, the bulk has no visible record after T, and no version that
is visible at T has a GC fence after T. (Such a fence would remove the key without a new record.)
The next backup checks three conditions:

1. The bulk consists of the same files. An identity covers the file's number, size and sequence
   number, and its last bytes, where RocksDB records its session and the creation time. A number
   that is reused by another store, or by a copy of this one, therefore does not match.
2. The overlay's records up to the recorded sequence number have the recorded digest. It covers
   RocksDB deletes and sequence numbers too, so it also fixes which record hides which.
3. All other records of the overlay are RocksDB puts with a commit timestamp after T.

By 1 and 2, every record of the last backup's snapshot still exists. By 3, nothing else was added
that a reader at T could see, or that hides a record. The store at T thus still equals the chain,
and the changes are the versions after T. All of those are in the overlay, and none is hidden by the
bulk, because their sequence numbers are checked to be higher.

The argument uses only the two snapshots, and not what happened between them:

    event                                              what fails
    GC, DeleteFilesInRange, a rebuilt or other store   1 or 2
    an older copy of the store                         1 or 2, unless it has the same records
    deletes of single records (GC, DROP, a removed     3
      replica), a GC fence, a commit that arrives late
    an import or a Raft snapshot with old timestamps   2 or 3
    DeleteRange                                        the file cannot be read directly
    replay of the WAL and the Raft log                 nothing: its files are part of the snapshot

If the overlay consists of the same files too, and had no version after T, nothing is read at all.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Annotated

import numpy as np
from msgspec import Meta, Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, StorageError
from bkctl.mvcc.entries.key_digest import KeySum, add_digests
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.version_batch import WriteRecords, decode_timestamps
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.visible_versions import Picker
from bkctl.process import heartbeat
from bkctl.sst.read.batch_decoder import Columns
from bkctl.sst.read.reader import SstReader
from bkctl.store.db.database import Database
from bkctl.store.format.manifest import LiveFile
from bkctl.store.scan.decoded_blocks import KIND_BITS, UnreadableError, records
from bkctl.store.scan.table_cache import Tables

MAX_HELD_BYTES = 24 << 20
"""The most memory for changed records that are held until they are known to be all changes."""
_RECORD_OVERHEAD = 200
_FAMILY = "write"
# A range with fewer stored bytes is as quick to read as to describe.
_MIN_DESCRIBED_BYTES = 128 << 10
# The overlay is at most this share of the stored bytes when it is chosen. Later, it is read as long
# as it is small, or no larger than the bulk.
_OVERLAY_SHARE = 1 / 8
_SMALL_OVERLAY_BYTES = 1 << 20
_READ_BYTES = 1 << 20
_KIND_MASK, _VALUE = np.uint64((1 << KIND_BITS) - 1), 1
_ID_SIZE = 12
# A scan of all records follows, and reports the error or reads the files through RocksDB.
NOT_PROVABLE = (UnreadableError, CorruptionError, StorageError, OSError)

Batch = tuple[ByteStrings, ByteStrings]


def held_size(keys: ByteStrings, values: ByteStrings) -> int:
    """Estimate the memory that records take as Python objects."""
    return int(keys.lengths.sum() + values.lengths.sum()) + _RECORD_OVERHEAD * len(keys)


class FileState(Struct, frozen=True, array_like=True):
    """A fingerprint of a key range's write CF files, from which the next backup detects changes.

    The large, rarely rewritten SST files are called the bulk. They are the files at `level` or
    deeper with file numbers up to `number`, and `bulk` is a hash of their identities.

    The remaining files are called the overlay. `overlay` is a hash of their identities, or empty if
    they have a record after the backup's end timestamp. `records` is a digest of their records, and
    `sequence` is the highest sequence number of those records.
    """

    level: int
    number: int
    bulk: bytes
    overlay: bytes = b""
    records: bytes = b""
    sequence: Annotated[int, Meta(ge=0)] = 0

    def has_in_bulk(self, file: LiveFile) -> bool:
        """Return whether `file` is one of the range's large, stable SST files (the "bulk")."""
        return file.level >= self.level and file.number <= self.number


class Additions(Struct, frozen=True):
    """All changes in a key range since the last backup, and the state to record for the next one.

    - `changes`: the keys and write records, or None if there are none.
    - `state`: None if the next backup cannot rely on the files.
    - `newest_ts`: the highest commit timestamp that was read.
    - `history`: if there are changes, the digest of all puts and deletes in the backup's time
      range, including those that a later one replaces.
    - `has_imports`: whether one of those is an imported version with a default CF value.
    """

    changes: Batch | None
    state: FileState | None
    newest_ts: int = 0
    history: bytes = b""
    has_imports: bool = False


class RangeFileReader:
    """Finds the changes in a data key range by comparing its write CF files between two backups."""

    def __init__(
        self, database: Database, lower: bytes, upper: bytes, end_ts: int, secret: bytes
    ) -> None:
        """Prepare for a backup that ends at `end_ts`; `secret` is the key for the digests."""
        self._database, self._lower, self._upper = database, lower, upper
        self._end_ts, self._secret = end_ts, secret

    def record(self, newest_ts: int) -> FileState | None:
        """Return a fingerprint of the key range's SST files, for the next incremental backup.

        Return None if that backup could not use it.

        `newest_ts` is at least the highest commit timestamp that a scan of the range has found.
        """
        try:
            sizes = self._stored_sizes()
            if not sizes or sum(sizes.values()) < _MIN_DESCRIBED_BYTES:
                return None
            bulk = _choose_bulk(sizes)
            state = FileState(bulk[-1].level, max(file.number for file in bulk), b"")
            bulk, overlay = _divide(sizes, state)
            if newest_ts > self._end_ts and not all(map(self._has_no_later_version, bulk)):
                return None
            found = _Overlay(self._secret, 0, self._end_ts, self._end_ts)
            for columns in self._read(overlay):
                found.add(columns)
            return self._with_overlay(replace(state, bulk=self._identify(bulk)), overlay, found)
        except NOT_PROVABLE:
            return None

    def find_additions(self, earlier: FileState, since: int) -> Additions | None:
        """Return the key range's changes since the last backup, reading only its small SST files.

        That backup ended at the timestamp `since`, and recorded the file fingerprint `earlier`.
        Return None unless the large files are unchanged and records were only added; the module
        docstring has the exact conditions.
        """
        try:
            sizes = self._stored_sizes()
            bulk, overlay = _divide(sizes, earlier)
            if self._identify(bulk) != earlier.bulk:
                return None
            if self._identify(overlay) == earlier.overlay:
                return Additions(None, earlier)
            max_overlay_bytes = max(_SMALL_OVERLAY_BYTES, sum(sizes.values()) // 2)
            if sum(sizes[file] for file in overlay) > max_overlay_bytes:
                return None
            found = _Overlay(self._secret, earlier.sequence, since, self._end_ts)
            bulk_sequence = max(file.largest_sequence for file in bulk)
            for columns in self._read(overlay):
                found.add(columns)
                if not found.keep_changes(columns, bulk_sequence):
                    return None
            if found.earlier.digest() != earlier.records:
                return None
            picker, changes, history = Picker(since, self._end_ts), None, KeySum(self._secret)
            if (batch := found.changes()) is not None and (shown := picker.pick(*batch)):
                changes = shown.keys, shown.values
                writes = WriteRecords.read(batch[1])
                numbers = history.record_numbers(batch[0], writes)
                history.add_versions(numbers, writes.types == PUT, writes.types == DELETE)
            if picker.has_fenced:
                return None  # a GC fence removes a key without a delete
            state = None if picker.has_later_fence else self._with_overlay(earlier, overlay, found)
            return Additions(changes, state, found.newest_ts, history.digest(), history.has_imports)
        except NOT_PROVABLE:
            return None

    def _with_overlay(
        self, state: FileState, overlay: Iterable[LiveFile], found: _Overlay
    ) -> FileState:
        return replace(
            state,
            overlay=self._identify(overlay) if found.newest_ts <= self._end_ts else b"",
            records=add_digests((found.earlier.digest(), found.later.digest())),
            sequence=found.last_sequence,
        )

    def _stored_sizes(self) -> dict[LiveFile, int]:
        """Return each file that overlaps the range, with the size of its blocks in the range."""
        if self._database.hidden is not None:
            raise UnreadableError(
                "cannot read the SST files directly: the backup omits some of their keys"
            )
        tables, sizes = self._database.tables(_FAMILY), {}
        for run in tables.runs(_FAMILY, self._lower, self._upper):
            for file in run.files:
                table = tables.open(file)
                first, stop = table.blocks(self._lower, self._upper)
                sizes[file] = table.stored_bytes(first, stop) if first < stop else 0
        return sizes

    def _identify(self, files: Iterable[LiveFile]) -> bytes:
        tables = self._database.tables(_FAMILY)
        identities = sorted(tables.open(file).identity for file in files)
        return blake2b(b"".join(identities), digest_size=_ID_SIZE).digest()

    def _has_no_later_version(self, file: LiveFile) -> bool:
        """Return whether an SST file's properties show no commit after the backup's end_ts."""
        with self._database.tables(_FAMILY).view().open(file.name) as reader:
            properties = SstReader(reader, file.name, ingested=True).properties
        max_ts = properties.user_u64("tikv.max_ts")
        if max_ts is None or properties.user_u64("tikv.num_errors"):
            return False
        return 0 < max_ts <= self._end_ts

    def _read(self, files: Iterable[LiveFile]) -> Iterator[Columns]:
        return file_records(self._database.tables(_FAMILY), files, self._lower, self._upper)


def file_records(
    tables: Tables, files: Iterable[LiveFile], lower: bytes, upper: bytes
) -> Iterator[Columns]:
    """Yield all records of the SST `files` in `[lower, upper)`, even if overwritten or deletes."""
    for file in files:
        first, stop = tables.open(file).blocks(lower, upper)
        while first < stop:
            heartbeat.beat()
            blocks = tables.open(file).read(first, stop, _READ_BYTES)
            first += len(blocks)
            columns = records([blocks])
            start = bisect_left(columns.keys, lower)
            if start < (end := bisect_left(columns.keys, upper, start)):
                yield columns.slice(start, end)
        tables.open(file).forget()


def _choose_bulk(sizes: dict[LiveFile, int]) -> list[LiveFile]:
    """Return the SST files that hold most of a key range's data and are unlikely to change soon.

    `sizes` has each file's bytes within the range.
    """
    files = sorted(sizes, key=lambda file: (-file.level, file.number))
    room = sum(sizes.values()) * _OVERLAY_SHARE
    while len(files) > 1 and not 0 < files[-1].level == files[0].level:
        room -= sizes[files[-1]]
        if room < 0:
            break
        files.pop()
    return files


def _divide(files: Iterable[LiveFile], state: FileState) -> Sequence[list[LiveFile]]:
    """Split `files` into the large, stable SST files (bulk) and all the others (overlay)."""
    bulk: list[LiveFile] = []
    overlay: list[LiveFile] = []
    for file in files:
        (bulk if state.has_in_bulk(file) else overlay).append(file)
    return bulk, overlay


class _Overlay:
    """Collects digests and changes from a key range's small SST files, in any record order.

    `earlier` is the digest of the records up to the last backup's sequence number, and `later` is
    the digest of the records with higher sequence numbers.
    """

    def __init__(self, secret: bytes, sequence: int, since: int, end_ts: int) -> None:
        self._sequence = np.uint64(sequence)
        self._since, self._end_ts = np.uint64(since), np.uint64(end_ts)
        self.earlier, self.later = KeySum(secret), KeySum(secret)
        self.newest_ts = self.last_sequence = self._held_bytes = 0
        self._held: list[tuple[bytes, int, bytes]] = []

    def add(self, columns: Columns) -> None:
        """Add records to the digests; raise CorruptionError for a key without a timestamp."""
        if int(columns.keys.lengths.min()) < TS_SIZE:
            raise CorruptionError("a key in the write column family has no timestamp")
        sequences = columns.trailers >> np.uint64(KIND_BITS)
        # Records share sequence number 0 in the last level, and a copy of the store reuses others.
        numbers = self.later.pair_numbers(columns.keys, columns.values) ^ columns.trailers
        is_earlier = sequences <= self._sequence
        self.earlier.add_numbers(numbers[is_earlier])
        self.later.add_numbers(numbers[~is_earlier])
        self.last_sequence = max(self.last_sequence, int(sequences.max()))
        self.newest_ts = max(self.newest_ts, int(decode_timestamps(columns.keys).max()))

    def keep_changes(self, columns: Columns, bulk_sequence: int) -> bool:
        """Buffer the records in `columns` that were committed in the backup's time range.

        Return False if these records may not be all of the changes, or take too much memory.
        `bulk_sequence` is the highest sequence number in the large SST files, which are not read.
        """
        sequences = columns.trailers >> np.uint64(KIND_BITS)
        timestamps = decode_timestamps(columns.keys)
        is_new = timestamps > self._since
        is_plain = columns.trailers & _KIND_MASK == _VALUE
        is_plain &= sequences > np.uint64(bulk_sequence)
        if not np.where(is_new, is_plain, sequences <= self._sequence).all():
            return False
        rows = np.flatnonzero(is_new & (timestamps <= self._end_ts))
        keys, values = columns.keys.take(rows), columns.values.take(rows)
        self._held_bytes += held_size(keys, values)
        self._held += zip(keys.tolist(), sequences[rows].tolist(), values.tolist(), strict=True)
        return self._held_bytes <= MAX_HELD_BYTES

    def changes(self) -> Batch | None:
        """Return the keys and write records that `keep_changes` buffered, in key order, or None.

        If a key was written several times, the record with the highest sequence number is returned.
        """
        self._held.sort()
        newest = {key: value for key, _, value in self._held}
        if not newest:
            return None
        return ByteStrings.of(list(newest)), ByteStrings.of(list(newest.values()))
