"""Combine the values of backup entries, which two column families store."""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.entry_batch import EntrySegment


def merge_values(entries: EntrySegment, long_values: ByteStrings) -> ByteStrings:
    """Return the value of each write CF record in `entries`, in order.

    A short value is inlined in its record. The other values are stored in the default CF, and are
    taken from `long_values`.
    """
    short = entries.short_values
    if not len(long_values):
        return short
    if len(long_values) == len(entries):
        return long_values
    short = short.compact()
    data = np.concatenate((short.data, long_values.data))
    starts, lengths = short.starts.copy(), short.lengths.copy()
    starts[entries.is_long] = long_values.starts + len(short.data)
    lengths[entries.is_long] = long_values.lengths
    return ByteStrings(data, starts, lengths)
