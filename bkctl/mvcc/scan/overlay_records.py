"""Lists the records in a key range's small SST files (the overlay) that affect visible values.

For a reader at a timestamp, a key's deciding records run from that timestamp down to its first put
or delete in the overlay. Of several records with the same key and timestamp, the one with the
highest sequence number counts.

A lock record, a rollback and a RocksDB tombstone all have one effect: they hide the record that the
large files (the bulk) may have at that key and timestamp. They therefore count only by their
timestamp, because GC turns one into another, and not at all if they are newer than the bulk.

A key list has one entry for each key with deciding records, in the order of the first field:

    | hash of the user key (48 bits) | hash of its deciding records (48 bits) |
"""

from __future__ import annotations

from functools import cached_property

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import U64, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.version_batch import DamagedRecordError, WriteRecords, decode_timestamps
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.sst.read.batch_decoder import Columns
from bkctl.store.scan.decoded_blocks import KIND_BITS, UnreadableError

_HASH_BYTES = 6
_UNUSED_BITS = np.uint64(64 - 8 * _HASH_BYTES)
_MAX_RECORDS = 1 << 20
MAX_LIST_BYTES = 2 * _HASH_BYTES * _MAX_RECORDS
_KIND_MASK, _VALUE = np.uint64((1 << KIND_BITS) - 1), 1
_HIDER, _FENCED, _VERSION = range(3)


class KeyList(Struct, frozen=True, eq=False):
    """The hashes of user keys in ascending order, and the hash of each one's deciding records."""

    keys: U64
    records: U64

    def encode(self) -> bytes:
        """Return the keys' differences and the records, grouped by byte position to compress."""
        words = np.stack((np.diff(self.keys, prepend=np.uint64(0)), self.records)).astype("<u8")
        planes = words.view(np.uint8).reshape(2, len(self.keys), 8)[:, :, :_HASH_BYTES]
        return bytes(planes.transpose(0, 2, 1).tobytes())

    @classmethod
    def decode(cls, data: bytes) -> KeyList:
        """Parse the result of `encode`."""
        count = len(data) // (2 * _HASH_BYTES)
        planes = np.frombuffer(data, np.uint8).reshape(2, _HASH_BYTES, count)
        words = np.zeros((2, count, 8), np.uint8)
        words[:, :, :_HASH_BYTES] = planes.transpose(0, 2, 1)
        differences, records = words.view("<u8").reshape(2, count)
        return cls(np.cumsum(differences), records)

    def equals(self, other: KeyList, ignored_keys: U64) -> bool:
        """Return whether both lists have the same entries, except for the sorted `ignored_keys`."""
        own, others = (
            ignored_keys.searchsorted(each.keys) == ignored_keys.searchsorted(each.keys, "right")
            for each in (self, other)
        )
        return np.array_equal(self.keys[own], other.keys[others]) and np.array_equal(
            self.records[own], other.records[others]
        )


class OverlayRecords:
    """Collects the hashes of an overlay's records in any order. Add all before the first query."""

    def __init__(self, bulk_ts: int) -> None:
        """No record of the bulk may be newer than `bulk_ts`."""
        self._bulk_ts = np.uint64(bulk_ts)
        self._batches: list[U64] = [np.empty((5, 0), np.uint64)]
        self._count = self.newest_ts = 0

    def add(self, hashed: U64) -> None:
        """Add a result of `hash_records`; raise UnreadableError if there are too many records."""
        self._count += hashed.shape[1]
        if self._count > _MAX_RECORDS:
            raise UnreadableError("the small SST files have too many records")
        self._batches.append(hashed)
        self.newest_ts = max(self.newest_ts, int(hashed[1].max(initial=0)))

    def deciding(self, ts: int) -> KeyList:
        """Return the key list for a reader at `ts`."""
        users, timestamps, numbers, roles = self._sorted
        is_seen = timestamps <= np.uint64(ts)
        is_version = is_seen & (roles == _VERSION)
        before = np.cumsum(is_version) - is_version
        decides = is_seen & (before == np.maximum.accumulate(before * _is_first(users)))
        users = users[decides]
        starts = np.flatnonzero(_is_first(users))
        sums = np.add.reduceat(numbers[decides], starts)
        return KeyList(users[starts] >> _UNUSED_BITS, sums >> _UNUSED_BITS)

    def changed_keys(self, since: int, end_ts: int) -> U64:
        """Return the sorted hashes of the user keys with a put or a delete in `(since, end_ts]`."""
        users, timestamps, _, roles = self._sorted
        is_new = (timestamps > np.uint64(since)) & (timestamps <= np.uint64(end_ts))
        changed: U64 = users[is_new & (roles == _VERSION)] >> _UNUSED_BITS
        return changed

    @cached_property
    def _sorted(self) -> U64:
        """The records that count, by user key and newest first, without their trailers."""
        table = np.concatenate(self._batches, axis=1)
        self._batches.clear()
        users, timestamps, _, roles, trailers = table
        order = np.lexsort((~trailers, ~timestamps, users))
        order = order[_is_first(users[order]) | _is_first(timestamps[order])]
        order = order[(roles[order] != _HIDER) | (timestamps[order] <= self._bulk_ts)]
        ordered: U64 = table[:4].take(order, axis=1)
        return ordered


def hash_records(hashes: KeySum, columns: Columns) -> U64:
    """Return a matrix with a column of hashes and other numbers for each record.

    Raise UnreadableError or CorruptionError if the records cannot be listed.
    """
    keys, kinds = columns.keys, columns.trailers & _KIND_MASK
    if int(kinds.max()) > _VALUE:
        raise UnreadableError("the small SST files have unusual records")
    if int(keys.lengths.min()) <= TS_SIZE:
        raise CorruptionError("a key in the write column family has no timestamp")
    timestamps = decode_timestamps(keys)
    contents, roles = np.zeros((2, len(keys)), np.uint64)
    if len(rows := np.flatnonzero(kinds == _VALUE)):
        contents[rows], roles[rows] = _describe(hashes, columns.values.take(rows))
    users = _mixed(hashes.numbers(ByteStrings(keys.data, keys.starts, keys.lengths - TS_SIZE)))
    numbers = _mixed(_mixed(users + timestamps) + contents)
    return np.stack((users, timestamps, numbers, roles, columns.trailers))


def _describe(hashes: KeySum, values: ByteStrings) -> tuple[U64, U64]:
    """Return a hash of each write record's visible value, and the record's role."""
    try:
        records = WriteRecords.read(values)
    except DamagedRecordError as e:
        raise CorruptionError(str(e)) from None
    short = ByteStrings(records.data, records.short_starts, records.short_lengths.clip(0))
    contents = hashes.value_numbers(short)
    long_rows = np.flatnonzero(records.short_lengths < 0)
    contents[long_rows] = _mixed(~records.start_ts(long_rows))
    contents = _mixed(_mixed(contents + records.types) + records.fences)
    roles = np.where(records.fences != 0, _FENCED, _HIDER).astype(np.uint64)
    roles[(records.types == PUT) | (records.types == DELETE)] = _VERSION
    contents[roles == _HIDER] = 0
    return contents, roles


def _is_first(column: U64) -> Mask:
    """Return for each element whether it differs from the one before."""
    return np.append(True, column[1:] != column[:-1])[: len(column)]


def _mixed(numbers: U64) -> U64:
    """Apply the permutation of SplitMix64, after which each bit depends on all bits."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        numbers = (numbers ^ (numbers >> np.uint64(shift))) * np.uint64(factor)
    numbers ^= numbers >> np.uint64(31)
    return numbers
