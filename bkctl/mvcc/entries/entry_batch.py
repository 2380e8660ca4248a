"""Defines the batches of entries that a scan produces for backup files.

An entry is a write record and, if its value is not inlined, the default CF record that it refers
to.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from msgspec import Struct, field

from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.mvcc.entries.accounting import Accounting, raw_key_lengths
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.entries.key_sketch import HashedVersions
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.version_batch import decode_timestamps

BATCH_LIMIT = 1024


class EntrySegment(Struct):
    """The key versions selected for a backup from one read of the write CF, as parallel arrays.

    - `keys`, `values`: the keys and write records as stored, but with GC fences cleared.
    - `short_values`: the values inlined in the write records; empty for deletes.
    - `is_long`: a mask of the versions whose value is in the default CF instead.
    - `default_keys`: the default CF key of each version that `is_long` marks.
    """

    keys: ByteStrings
    values: ByteStrings
    short_values: ByteStrings
    is_long: Mask
    default_keys: ByteStrings

    def __len__(self) -> int:
        return len(self.keys)

    def slice(self, start: int, stop: int) -> EntrySegment:
        """Return the entries at positions `[start, stop)`."""
        long_start = int(np.count_nonzero(self.is_long[:start]))
        long_stop = long_start + int(np.count_nonzero(self.is_long[start:stop]))
        return EntrySegment(
            self.keys.slice(start, stop),
            self.values.slice(start, stop),
            self.short_values.slice(start, stop),
            self.is_long[start:stop],
            self.default_keys.slice(long_start, long_stop),
        )

    def compact(self) -> EntrySegment:
        """Return a compact copy of the entries, so that the larger read buffers can be freed."""
        return EntrySegment(
            self.keys.compact(),
            self.values.compact(),
            self.short_values.compact(),
            self.is_long.copy(),
            self.default_keys.compact(),
        )

    def plain_sizes(self) -> I64:
        """Return the size in bytes of each entry's raw user key plus its inlined value."""
        sizes: I64 = raw_key_lengths(self._encoded_keys()) + self.short_values.lengths
        return sizes

    def account(self, accounting: Accounting) -> None:
        """Add the entries to a backup file's record count, byte count and checksum.

        Entries whose value is in the default CF are skipped.
        """
        if len(self.default_keys) == len(self):
            return
        keys, values = self._encoded_keys(), self.short_values
        if len(self.default_keys):
            rows = np.flatnonzero(~self.is_long)
            keys, values = keys.take(rows), values.take(rows)
        accounting.add_entries(keys, values)

    def _encoded_keys(self) -> ByteStrings:
        return self.keys.trimmed(1, TS_SIZE)


class EntryBatch(Struct):
    """A batch of key versions to write to a backup file, in key order.

    The batch does not hold values from the default CF, which are fetched separately.
    """

    segments: list[EntrySegment] = field(default_factory=list)
    size: int = 0

    @property
    def first_key(self) -> bytes:
        """The data key (with timestamp) of the first entry."""
        return self.segments[0].keys[0]

    def add(self, segment: EntrySegment) -> None:
        """Append a group of key versions to the batch; they must sort after those already in it."""
        self.segments.append(segment)
        self.size += len(segment)

    def hashed(self, hashes: KeySum) -> Iterator[HashedVersions]:
        """Yield the hashes of the versions in this batch, which must be puts."""
        for segment in self.segments:
            keys, long_rows = segment.keys, np.flatnonzero(segment.is_long)
            start_ts = decode_timestamps(segment.default_keys)
            yield hashes.hash_versions(keys, segment.short_values, long_rows, start_ts)


def account_long(accounting: Accounting, default_keys: ByteStrings, values: ByteStrings) -> None:
    """Add default CF records to a backup file's record count, byte count and checksum."""
    accounting.add_entries(default_keys.trimmed(1, TS_SIZE), values)
