"""Values of the `default` family, fetched beside a scan of the `write` family.

Both families are in user key order, so one forward iterator serves all keys; it seeks only when the
next key wanted turns out to be far ahead. Where it meets many values that nobody wants, as with an
incremental backup, keys are looked up one by one instead.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import numpy as np

from bkctl.codec.sorted_strings import search
from bkctl.codec.strings import I64, ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.entry_batch import EntrySegment
from bkctl.mvcc.format.keys import about
from bkctl.store.db.database import Database
from bkctl.store.scan.batch_scan import ColumnScan
from bkctl.store.titan.stored import StoredValues

_BARREN_CHUNKS = 2
# So many values have to be seen, and so many of them a wanted one, to call the wanted ones few.
_SAMPLE = 1024
_FEW = 4
_LOOKUP_BYTES = 6 << 20
# Shorter values are kept in write records.
_LEAST_SIZE = 256
_NO_VALUES = ByteStrings.of(())


class LongValues:
    """Looks values up by data keys (with ~start_ts) that are asked for in ascending order."""

    def __init__(self, database: Database, upper: bytes) -> None:
        self._database, self._upper = database, upper
        self._scan: ColumnScan | None = None
        self._keys, self._stored = _NO_VALUES, StoredValues(_NO_VALUES)
        self._last = b""
        self._seen = self._wanted = 0
        self._can_look_up = True
        self._usual_size = 0

    def count_in(self, size: int) -> int:
        """How many values like those fetched last come to `size` bytes; none before the first."""
        return size // self._usual_size if self._usual_size else 0

    def fetch(self, keys: ByteStrings) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        """Yield (keys, values) in order, in chunks of some MiB or one value.

        Raises CorruptionError for a key that is not there: its write record refers to nothing.
        """
        start, barren = 0, 0
        while start < len(keys):
            stop = start
            if keys[start] <= self._last:
                stop += _count_upto(keys.slice(start, len(keys)), self._last)
            if stop > start:
                wanted = keys.slice(start, stop)
                yield from self._resolved(wanted, self._stored_of(wanted))
                start, barren = stop, 0
                continue
            if self._are_few() and (stored := self._look_up(keys.slice(start, len(keys)))):
                stop = start + len(stored)
                yield from self._resolved(keys.slice(start, stop), stored)
                start = stop
                continue
            barren += 1
            self._load(keys[start], far=barren > _BARREN_CHUNKS)

    def of(self, segment: EntrySegment) -> Iterator[tuple[EntrySegment, ByteStrings]]:
        """The entries in order, each few with the values that are theirs in `default`.

        Raises what `fetch` does.
        """
        if not len(segment.default_keys):
            yield segment, _NO_VALUES
            return
        rows = np.flatnonzero(segment.is_long)
        start = fetched = 0
        for _, values in self.fetch(segment.default_keys):
            fetched += len(values)
            stop = len(segment) if fetched == len(rows) else int(rows[fetched - 1]) + 1
            is_whole = stop - start == len(segment)
            yield segment if is_whole else segment.slice(start, stop), values
            start = stop
            del values  # or they are kept while the next are read

    def _are_few(self) -> bool:
        """Whether few of the values that were scanned were wanted."""
        return self._seen >= _SAMPLE and self._seen >= _FEW * self._wanted

    def _resolved(
        self, keys: ByteStrings, stored: StoredValues
    ) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        """(keys, values) in order; values that lie in blob files are fetched a few at a time."""
        assert self._scan is not None
        while len(keys):
            try:
                values = self._scan.resolve(keys, stored)
            except CorruptionError as e:
                raise self._at_first(keys, stored) or e from None
            count = len(values)
            self._usual_size = max(_LEAST_SIZE, int(values.lengths.sum()) // count)
            yield keys.slice(0, count), values
            keys, stored = keys.slice(count, len(keys)), stored.slice(count, len(stored))

    def _at_first(self, keys: ByteStrings, stored: StoredValues) -> CorruptionError | None:
        """What is wrong with the first of some values that cannot be read."""
        assert self._scan is not None
        for row in range(len(keys)):
            try:
                self._scan.resolve(keys.slice(row, row + 1), stored.slice(row, row + 1))
            except CorruptionError as e:
                return about(e, keys[row])
        return None

    def _look_up(self, keys: ByteStrings) -> StoredValues | None:
        """The values of the first of `keys`, all behind the chunk at hand, without scanning."""
        if not self._can_look_up or self._scan is None:
            return None
        stored = self._scan.lookup(keys, _LOOKUP_BYTES)
        # Whatever cannot be told this way, the scan tells.
        self._can_look_up = stored is not None
        return stored

    def _stored_of(self, keys: ByteStrings) -> StoredValues:
        """The values of keys that are all within the chunk at hand, which is used up to them."""
        index = _find(keys, self._keys)
        self._wanted += len(index)
        stored = self._stored.thinned(index)
        # The next keys asked for are likely to be the next ones here.
        used = int(index[-1]) + 1
        self._keys = self._keys.slice(used, len(self._keys))
        self._stored = self._stored.slice(used, len(self._stored))
        return stored

    def _load(self, key: bytes, *, far: bool) -> None:
        if self._scan is None:
            self._scan = self._database.scan_columns("default", key, self._upper)
        elif far:
            self._scan.seek(key)
        # What is used up makes room for it.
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
    """The positions of `wanted` in `keys`, both ascending; CorruptionError for one not there."""
    count = len(wanted)
    if wanted.equals(keys.slice(0, count)):
        # Mostly the keys are the same, one for one.
        return np.arange(count)
    index, is_there = search(keys, wanted)
    if not is_there.all():
        raise _missing(wanted[int(is_there.argmin())])
    return index


def _missing(key: bytes) -> CorruptionError:
    return about(
        CorruptionError(
            f"the value of {key.hex().upper()} is missing from the default family, though a write "
            "record refers to it; the store is damaged"
        ),
        key,
    )
