"""Defines the batches of entries that a scan produces for backup files.

An entry is a write record and, if its value is not inlined, the default CF record that it refers
to.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct, field

from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.mvcc.entries.accounting import Accounting, raw_key_lengths
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.keys import TS_SIZE

BATCH_LIMIT = 1024


class EntrySegment(Struct):
    """The entries selected from one read, with their keys and write records as stored.

    `short_values` are the inlined values; a delete has an empty one. Entries marked in `is_long`
    have their values in the default CF, under `default_keys`.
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
        """Return a copy of the entries that does not keep the read's buffers in memory."""
        return EntrySegment(
            self.keys.compact(),
            self.values.compact(),
            self.short_values.compact(),
            self.is_long.copy(),
            self.default_keys.compact(),
        )

    def plain_sizes(self) -> I64:
        """Return each entry's contribution to `total_bytes`, excluding default CF values."""
        sizes: I64 = raw_key_lengths(self._encoded_keys()) + self.short_values.lengths
        return sizes

    def account(self, accounting: Accounting) -> None:
        """Add the entries to `accounting`, except those whose value is in the default CF."""
        keys, values = self._encoded_keys(), self.short_values
        if len(self.default_keys):
            keys, values = keys.take(~self.is_long), values.take(~self.is_long)
        accounting.add_entries(keys, values)

    def _encoded_keys(self) -> ByteStrings:
        return self.keys.trimmed(1, TS_SIZE)


class EntryBatch(Struct):
    """A batch of entries in key order; their default CF values are fetched
    separately, in chunks.
    """

    segments: list[EntrySegment] = field(default_factory=list)
    size: int = 0

    @property
    def first_key(self) -> bytes:
        """The data key (with timestamp) of the first entry."""
        return self.segments[0].keys[0]

    def add(self, segment: EntrySegment) -> None:
        """Append entries that sort after those already in the batch."""
        self.segments.append(segment)
        self.size += len(segment)

    def add_keys_to(self, key_sum: KeySum) -> None:
        """Add the keys of all entries to a key digest."""
        for segment in self.segments:
            key_sum.add(segment.keys)


def account_long(accounting: Accounting, default_keys: ByteStrings, values: ByteStrings) -> None:
    """Add entries whose values are in the default CF to `accounting`."""
    accounting.add_entries(default_keys.trimmed(1, TS_SIZE), values)
