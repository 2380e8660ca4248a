"""Sort and compare batches of records, without Python code per record."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import unequal
from bkctl.codec.strings import I64, ByteStrings, Mask, as_scalars

# Keys are sorted in a matrix as wide as the longest key, unless that is this many times their size.
_MAX_PADDING = 8
_LENGTH_SIZE = 4


class Batch(Struct, frozen=True):
    """A batch of records in key order."""

    keys: ByteStrings
    values: ByteStrings

    @classmethod
    def joined(cls, batches: Sequence[Batch]) -> Batch:
        """Concatenate batches without sorting them; at least one must have records."""
        return cls(
            ByteStrings.joined([batch.keys for batch in batches if batch]),
            ByteStrings.joined([batch.values for batch in batches if batch]),
        )

    def __len__(self) -> int:
        return len(self.keys)

    def slice(self, start: int, stop: int) -> Batch:
        """Return the records at positions `[start, stop)`."""
        return Batch(self.keys.slice(start, stop), self.values.slice(start, stop))

    def take(self, index: I64 | Mask) -> Batch:
        """Return the records that `index` selects."""
        return Batch(self.keys.take(index), self.values.take(index))

    def size(self) -> int:
        """Return the total length of the keys and values."""
        return int(self.keys.lengths.sum()) + int(self.values.lengths.sum())


NO_RECORDS = Batch(ByteStrings.of(()), ByteStrings.of(()))


def sort_keys(keys: ByteStrings) -> tuple[I64, Mask]:
    """Sort a non-empty batch of keys; equal keys keep their order.

    Return the keys' indexes in sorted order, and a mask of the positions in that order at which a
    key differs from the one before it. This is fastest if the batch consists of a few sorted runs.
    """
    count, width = len(keys), int(keys.lengths.max())
    is_first = np.ones(count, np.bool_)
    if count * width >= _MAX_PADDING * int(keys.lengths.sum()):
        strings = np.array(keys.tolist(), object)
    elif keys.width is not None:
        strings = keys.scalars()
    else:
        # The length distinguishes trailing zeros from padding.
        rows = np.empty((count, width + _LENGTH_SIZE), np.uint8)
        rows[:, :width] = keys.padded()
        rows[:, width:].view(">u4")[:, 0] = keys.lengths
        strings = as_scalars(rows, "S")
    order = np.argsort(strings, kind="stable")
    strings = strings[order]
    is_first[1:] = strings[1:] != strings[:-1]
    return order, is_first


def without_identical(ours: Batch, theirs: Batch) -> tuple[Batch, Batch]:
    """Remove the records that both batches have, byte for byte, and return the rest of each."""
    if not ours or not theirs:
        return ours, theirs
    count = len(ours)
    if count == len(theirs) and not unequal(ours.keys, theirs.keys).any():
        differs = unequal(ours.values, theirs.values)
        return ours.take(differs), theirs.take(differs)
    order, is_first = sort_keys(ByteStrings.joined([ours.keys, theirs.keys]))
    is_ours = order < count
    seconds = np.flatnonzero(~is_first[1:] & is_ours[:-1] & ~is_ours[1:]) + 1
    rows, other_rows = order[seconds - 1], order[seconds] - count
    differs = unequal(ours.values.take(rows), theirs.values.take(other_rows))
    remains, other_remains = np.ones(count, np.bool_), np.ones(len(theirs), np.bool_)
    remains[rows] = other_remains[other_rows] = differs
    return ours.take(remains), theirs.take(other_remains)
