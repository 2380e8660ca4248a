"""Merge the backups of a chain into one stream with the newest record of each key.

    full        a1  b1  c1        default CF values are taken only for the newest records
    next            b2      d2
    newest              c-
    merged      a1  b2      d2    c is deleted

This deliberately duplicates the other chain readers. A verifier must not share its reader with the
incremental backup that it checks: a bug in a shared reader would affect both in the same way, and
go undetected.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.verify.against.batches import NO_RECORDS, Batch, sort_keys
from bkctl.verify.against.feeds import Feed, common_bound, steps

Record = tuple[bytes, bytes]


class ChainFeed:
    """Reads a full backup and its incremental backups as one sorted stream of records.

    If several backups have the same key, only the newest record counts.
    """

    def __init__(
        self,
        records: Sequence[Iterator[Batch]],
        long_values: Sequence[Iterator[Batch]],
        suffix: int,
        is_visible: Callable[[ByteStrings], Mask],
    ) -> None:
        """Merge the record streams of several backups into one sorted stream.

        - `records`: one stream of write CF or RawKV records per backup, oldest backup first.
        - `long_values`: one stream of default CF values per backup.
        - `suffix`: the length of the timestamp at the end of each key.
        - `is_visible`: returns a mask of the records that are not deleted or expired.
        """
        # Newest first, so that a key's newest record is also its first one after sorting.
        self._layers = [Feed(batches, suffix) for batches in reversed(records)]
        self._long_layers = [Feed(batches, TS_SIZE) for batches in reversed(long_values)]
        self.suffix, self._is_visible = suffix, is_visible
        # The records that were taken last, including deletes, and the layer of each.
        self._taken, self._user_keys = NO_RECORDS, NO_RECORDS.keys
        self._sources: I64 = np.empty(0, np.int64)

    def buffered_up_to(self) -> bytes | None:
        """Return the user key up to which all backups are buffered, or None at their end."""
        return common_bound(self._layers)

    def take(self, user_key: bytes) -> Batch:
        """Remove the buffered records up to `user_key`, and return those not deleted or expired."""
        batches = [layer.take(user_key) for layer in self._layers]
        taken, sources = _joined(batches)
        if len(taken) and sources[0] != sources[-1]:
            order, is_first = sort_keys(taken.keys.trimmed(0, self.suffix))
            newest = order[_have_source_of_first(sources[order], is_first)]
            taken, sources = taken.take(newest), sources[newest]
        self._taken, self._sources = taken, sources
        self._user_keys = taken.keys.trimmed(0, self.suffix)
        visible = self._is_visible(taken.values)
        return taken if visible.all() else taken.take(visible)

    def newest(self, user_key: bytes) -> Record | None:
        """Return a key's newest record in the backup chain, or None if no backup has the key.

        The record may be a delete. Only the keys of the last call of `take` can be looked up.
        """
        row = bisect_left(self._user_keys, user_key)
        if row == len(self._user_keys) or self._user_keys[row] != user_key:
            return None
        return self._taken.keys[row], self._taken.values[row]

    def long_values(self, user_key: bytes) -> Iterator[Batch]:
        """Yield the default CF values up to `user_key`, except those of superseded records.

        Call `take(user_key)` first. Values of keys without any write record are included.
        """
        for batches in steps(self._long_layers, user_key):
            values, sources = _joined(batches)
            keys = values.keys.trimmed(0, TS_SIZE)
            ends = [each.keys[row][:-TS_SIZE] for each in batches if each for row in (0, -1)]
            first = bisect_left(self._user_keys, min(ends))
            stop = bisect_right(self._user_keys, max(ends))
            sources = np.concatenate((self._sources[first:stop], sources))
            if (sources == sources[0]).all():
                yield values
                continue
            # Sort each key's write record, if it has one, before its values.
            writes = self._user_keys.slice(first, stop)
            order, is_first = sort_keys(
                ByteStrings.joined([each for each in (writes, keys) if each])
            )
            is_value = order >= len(writes)
            is_current = _have_source_of_first(sources[order], is_first)
            yield values.take(order[is_value & is_current] - len(writes))


def _joined(batches: Sequence[Batch]) -> tuple[Batch, I64]:
    """Concatenate batches, and also return the index of the batch that each record came from."""
    sources = np.repeat(np.arange(len(batches)), [len(batch) for batch in batches])
    return Batch.joined(batches) if len(sources) else NO_RECORDS, sources


def _have_source_of_first(sources: I64, is_first: Mask) -> Mask:
    """Return a mask of the sorted records that are from the same backup as their key's first one.

    `sources` has the backup of each record, and `is_first` marks the first record of each key.
    """
    same: Mask = sources == sources[is_first][np.cumsum(is_first) - 1]
    return same
