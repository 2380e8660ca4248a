"""Decode the write CF and default CF files of a backup into batches of key-value pairs."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator

import numpy as np

from bkctl.codec.sorted_strings import search
from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.mvcc.format.version_batch import WriteRecords, decode_timestamps, with_timestamps
from bkctl.mvcc.format.write import PUT
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.sst.read.record_batches import KeysAndValues
from bkctl.user_data import private_key

Records = Iterator[KeysAndValues]
_Fetch = Callable[[ByteStrings], Iterator[ByteStrings]]


def decode_pairs(
    writes: Records, end: bytes, open_default: Callable[[bytes], Records]
) -> Iterator[PairBatch]:
    """Decode a write CF file's records into batches of key-value pairs.

    Stop before the raw user key `end`, unless it is empty. `open_default` returns the records of
    the matching default CF file from a data key on. Raise CorruptionError for a malformed record or
    a missing value.
    """
    return _decode(writes, end, _LongValues(open_default).fetch)


def pairs_of_records(
    writes: Records, fetch: Callable[[ByteStrings], Records]
) -> Iterator[PairBatch]:
    """Decode a store's visible write CF records into batches of key-value pairs.

    `fetch` reads the store's default CF records by key.
    """
    return _decode(writes, b"", lambda keys: (values for _, values in fetch(keys)))


def _decode(writes: Records, end: bytes, fetch: _Fetch) -> Iterator[PairBatch]:
    for data_keys, stored in writes:
        keys = decode_raw_keys(data_keys)
        count = bisect_left(keys, end) if end else len(keys)
        if count:
            some = (each.slice(0, count) for each in (keys, data_keys, stored))
            yield from _with_values(*some, fetch=fetch)
        if count < len(keys):
            return


def _with_values(
    keys: ByteStrings, data_keys: ByteStrings, stored: ByteStrings, *, fetch: _Fetch
) -> Iterator[PairBatch]:
    """Join the write CF records `stored` with their values, and yield key-value batches.

    `keys` are their raw user keys, and `data_keys` their stored keys. A batch is yielded for each
    group of default CF values that `fetch` returns, to limit memory.
    """
    records = WriteRecords.read(stored)
    is_put = records.types == PUT
    is_short = is_put & (records.short_lengths >= 0)
    starts = np.where(is_short, records.short_starts, stored.starts)
    short_values = ByteStrings(records.data, starts, records.short_lengths * is_short)
    batch = PairBatch.of_columns(keys, short_values, ~is_put, decode_timestamps(data_keys))
    rows = np.flatnonzero(is_put & ~is_short)
    if not len(rows):
        yield batch
        return
    first = 0
    for values in fetch(with_timestamps(data_keys.take(rows), records.start_ts(rows))):
        own, rows = rows[: len(values)], rows[len(values) :]
        part = batch.slice(first, int(rows[0]) if len(rows) else len(batch))
        all_values = replaced(part.values, [(own - first, values)])
        yield PairBatch.of_columns(part.keys, all_values, part.is_deleted, part.commit_ts)
        first += len(part)


class _LongValues:
    """Reads a default CF file forward, in step with its write CF file."""

    def __init__(self, open_default: Callable[[bytes], Records]) -> None:
        self._open = open_default
        self._records: Records | None = None
        self._batch: KeysAndValues | None = None

    def fetch(self, wanted: ByteStrings) -> Iterator[ByteStrings]:
        """Yield the values of ascending keys, in groups that are limited in size."""
        while len(wanted):
            keys, values = self._reach(wanted[0])
            count = bisect_right(wanted, keys[len(keys) - 1])
            index, is_found = search(keys, wanted.slice(0, count))
            if not is_found.all():
                raise _missing(wanted[int(is_found.argmin())])
            yield values.take(index)
            wanted = wanted.slice(count, len(wanted))

    def _reach(self, key: bytes) -> KeysAndValues:
        """Read forward to the first batch of records that ends at or after `key`, and return it."""
        if self._records is None:
            self._records = self._open(key)
        while self._batch is None or self._batch[0][len(self._batch[0]) - 1] < key:
            self._batch = next(self._records, None)
            if self._batch is None:
                raise _missing(key)
        return self._batch


def _missing(key: bytes) -> CorruptionError:
    return CorruptionError(f"the value of {private_key(key)} is missing from the default CF file")
