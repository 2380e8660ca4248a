"""Fetches default CF values in step with a scan of the write CF.

Both column families are in user key order, so one forward iterator serves all keys; it seeks only
if the next key is far ahead. If most scanned values are not needed, as in an incremental backup,
keys are looked up individually instead.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import numpy as np

from bkctl.codec.sorted_strings import search
from bkctl.codec.strings import I64, ByteStrings
from bkctl.errors import CorruptionError, MissingValueError
from bkctl.mvcc.entries.entry_batch import EntrySegment
from bkctl.mvcc.format.keys import TS_SIZE, attach_raw_key
from bkctl.store.db.database import Database
from bkctl.store.scan.batch_scan import ColumnScan
from bkctl.store.titan.stored import StoredValues
from bkctl.user_data import private_key

_BARREN_CHUNKS = 2
# Switch to lookups after _SAMPLE values were scanned, if at most one in _FEW was needed.
_SAMPLE = 1024
_FEW = 4
_LOOKUP_BYTES = 6 << 20
# Shorter values are kept in write records.
_LEAST_SIZE = 256
_NO_VALUES = ByteStrings.of(())


class LongValues:
    """A reader of the values that TiKV stores in the default CF instead of in write records.

    Values are requested by their default CF keys, which must be in ascending order.
    """

    def __init__(self, database: Database, upper: bytes) -> None:
        self._database, self._upper = database, upper
        self._scan: ColumnScan | None = None
        self._keys, self._stored = _NO_VALUES, StoredValues(_NO_VALUES)
        self._last = b""
        self._seen = self._wanted = 0
        self._can_look_up = True
        self._usual_size = 0

    def count_in(self, size: int) -> int:
        """Estimate how many default CF values add up to `size` bytes.

        The estimate uses the size of recently fetched values. It is 0 before the first fetch.
        """
        return size // self._usual_size if self._usual_size else 0

    def fetch(self, keys: ByteStrings) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        """Fetch the default CF values of `keys`, and yield (keys, values) chunks in key order.

        A chunk holds a few MiB, or one large value. Raise CorruptionError if a value is missing.
        """
        start, barren = 0, 0
        while start < len(keys):
            stop = start
            if keys[start] <= self._last:
                stop += _count_upto(keys.slice(start, len(keys)), self._last)
            if stop > start:
                wanted = keys.slice(start, stop)
                yield from self._resolved(wanted, self._take_buffered(wanted))
                start, barren = stop, 0
                continue
            if self._is_sparse() and (stored := self._look_up(keys.slice(start, len(keys)))):
                stop = start + len(stored)
                yield from self._resolved(keys.slice(start, stop), stored)
                start = stop
                continue
            barren += 1
            self._load(keys[start], far=barren > _BARREN_CHUNKS)

    def of(self, segment: EntrySegment) -> Iterator[tuple[EntrySegment, ByteStrings]]:
        """Fetch the default CF values for the entries in `segment`, a few MiB at a time.

        Yield each consecutive group of entries with its values. Raise CorruptionError if a value is
        missing.
        """
        if not len(segment.default_keys):
            yield segment, _NO_VALUES
            return
        rows = np.flatnonzero(segment.is_long)
        start = fetched = 0
        for _, values in self.fetch(segment.default_keys):
            fetched += len(values)
            stop = len(segment) if fetched == len(rows) else int(rows[fetched - 1]) + 1
            is_entire = stop - start == len(segment)
            yield segment if is_entire else segment.slice(start, stop), values
            start = stop
            del values  # free them before the next values are read

    def _is_sparse(self) -> bool:
        """Return whether the default CF scan has mostly read values that nobody requested."""
        return self._seen >= _SAMPLE and self._seen >= _FEW * self._wanted

    def _resolved(
        self, keys: ByteStrings, stored: StoredValues
    ) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        """Yield the keys with their actual values, in order, a few at a time.

        `stored` are the values as the default CF holds them. Those that are only references to
        Titan blob files are fetched from these files.
        """
        assert self._scan is not None
        while len(keys):
            try:
                values = self._scan.resolve(keys, stored)
            except CorruptionError as e:
                error = self._first_error(keys, stored) or e
                # Start a new scan if the caller skips the key and requests the others again.
                self._scan, self._last = None, b""
                raise error from None
            count = len(values)
            self._usual_size = max(_LEAST_SIZE, int(values.lengths.sum()) // count)
            yield keys.slice(0, count), values
            keys, stored = keys.slice(count, len(keys)), stored.slice(count, len(stored))

    def _first_error(self, keys: ByteStrings, stored: StoredValues) -> CorruptionError | None:
        """Read the values of `keys` one at a time, to find which key made a batch read fail.

        Return the error for the first unreadable value, with its key attached, or None if all can
        be read.
        """
        assert self._scan is not None
        for row in range(len(keys)):
            try:
                self._scan.resolve(keys.slice(row, row + 1), stored.slice(row, row + 1))
            except CorruptionError as e:
                return attach_raw_key(e, keys[row])
        return None

    def _look_up(self, keys: ByteStrings) -> StoredValues | None:
        """Fetch default CF values by point lookups instead of by scanning.

        To limit memory use, the result may cover only the first few of `keys`. Return None if the
        database cannot do point lookups here; the caller must then scan.
        """
        if not self._can_look_up or self._scan is None:
            return None
        stored = self._scan.lookup(keys, _LOOKUP_BYTES)
        # If lookups cannot answer, fall back to scanning from now on.
        self._can_look_up = stored is not None
        return stored

    def _take_buffered(self, keys: ByteStrings) -> StoredValues:
        """Return the values of `keys` from the default CF records that were already read ahead.

        Those records are then discarded, up to and including the last key in `keys`.
        """
        index = _find(keys, self._keys)
        self._wanted += len(index)
        stored = self._stored.thinned(index)
        # The next requested keys are probably the next ones in the chunk.
        used = int(index[-1]) + 1
        self._keys = self._keys.slice(used, len(self._keys))
        self._stored = self._stored.slice(used, len(self._stored))
        return stored

    def _load(self, key: bytes, *, far: bool) -> None:
        if self._scan is None:
            self._scan = self._database.scan_columns("default", key, self._upper)
        elif far:
            self._scan.seek(key)
        # Free the consumed chunk before reading the next.
        self._keys, self._stored = _NO_VALUES, StoredValues(_NO_VALUES)
        read = self._scan.take_stored()
        if read is None:
            raise _missing(key)
        self._keys, self._stored = read
        self._last = self._keys[len(self._keys) - 1]
        self._seen += len(self._keys)


def _count_upto(keys: ByteStrings, bound: bytes) -> int:
    if keys[len(keys) - 1] <= bound:
        return len(keys)
    return bisect_right(range(len(keys)), bound, key=keys.__getitem__)


def _find(wanted: ByteStrings, keys: ByteStrings) -> I64:
    """Return the positions of `wanted` in `keys`, both sorted; raise CorruptionError if missing."""
    count = len(wanted)
    if len(keys) >= count and wanted[count - 1] == keys[count - 1]:
        # Usually the keys match one to one.
        if wanted.equals(keys.slice(0, count)):
            return np.arange(count)
    elif keys.common is not None:
        # Otherwise, it is often the newest value of each user key that is wanted.
        index = np.flatnonzero(keys.trimmed(0, TS_SIZE).differs_from_previous(None))[:count]
        if wanted[count - 1] == keys[int(index[-1])] and wanted.equals(keys.take(index)):
            return index
    index, is_found = search(keys, wanted)
    if not is_found.all():
        raise _missing(wanted[int(is_found.argmin())])
    return index


def _missing(key: bytes) -> CorruptionError:
    return attach_raw_key(
        MissingValueError(
            f"the value of {private_key(key)} is missing from the default column family, "
            "although a write record refers to it; the store is corrupt"
        ),
        key,
    )
