"""Finds the user keys whose values were lost from the default CF or from blob files.

A lost value matters only if a record refers to it. If these records are intact, they identify the
affected keys, and all other keys can be kept:

    write    the records that are visible in the snapshot
    lock     puts whose transactions may turn out to be committed

For RawKV data, the affected keys are those whose own values are in unreadable blob files.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, UnsupportedStoreError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE, decode_data_key, encode_ts
from bkctl.mvcc.format.lock import PUT, parse_lock
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database
from bkctl.store.scan.batch_scan import ColumnScan
from bkctl.store.titan.stored import StoredValues

_BATCH = 1024
# How often a scan may restart before or after a key with corrupt records.
_MAX_RESTARTS = 128

_KeyStatuses = Iterator[tuple[bytes, bool]]
"""Pairs of a raw user key and whether its value is lost."""


class LostValues(Struct, frozen=True):
    """A request to find the user keys that are visible at `end_ts` but have unreadable values.

    - `db_dir`: the store snapshot to search.
    - `source`: the store's own directory, for messages.
    - `spans`: the ranges of data keys to search. They must not split the versions of a user key.
    - `known_lost`: the data keys of the default CF that are known to be lost.
    - `is_raw`: whether the store holds RawKV data.
    - `has_plain_keys`: whether the keys are stored without memcomparable encoding.
    """

    db_dir: Path
    source: Path
    spans: KeySet
    known_lost: KeySet
    end_ts: int
    is_raw: bool = False
    has_plain_keys: bool = False


def find_lost_values(request: LostValues) -> Iterator[list[KeyRange]]:
    """Find the user keys whose values cannot be read, and yield them as batches of key ranges.

    Adjacent lost keys form one range. A key whose write records are corrupt also counts as lost.
    Raise CorruptionError if too many keys have corrupt write records.
    """
    database = open_database(request.db_dir, request.source)
    try:
        found: list[KeyRange] = []
        for each in _find(database, request):
            found.append(each)
            if len(found) == _BATCH:
                yield found
                found = []
        yield found
    finally:
        database.close()


def _find(database: Database, request: LostValues) -> Iterator[KeyRange]:
    for keys in request.spans.ranges:
        # Unsupported data is not lost. The scan fails on it, and then tries the other replicas.
        with suppress(UnsupportedStoreError):
            yield from _find_in(database, keys.start_key, keys.end_key, request)


def _find_in(
    database: Database, lower: bytes, upper: bytes, request: LostValues
) -> Iterator[KeyRange]:
    if request.is_raw:
        yield from _lost_raw_keys(database, lower, upper, has_plain_keys=request.has_plain_keys)
        return
    yield from _lost_ranges(_visible_keys(database, lower, upper, request))
    for raw_key, is_lost in _locked_keys(database, lower, upper, request):
        if is_lost:
            yield KeyRange(raw_key, raw_key + b"\0")


def _lost_ranges(statuses: _KeyStatuses) -> Iterator[KeyRange]:
    first: bytes | None = None
    last = b""
    for raw_key, is_lost in statuses:
        if is_lost:
            last = raw_key
            first = last if first is None else first
        elif first is not None:
            yield KeyRange(first, last + b"\0")
            first = None
    if first is not None:
        yield KeyRange(first, last + b"\0")


def _visible_keys(
    database: Database, lower: bytes, upper: bytes, request: LostValues
) -> _KeyStatuses:
    """Yield each user key that is visible in the snapshot, and whether its value is lost.

    A key whose write records are corrupt counts as lost.
    """
    left, rounds = [(lower, upper)], 0
    while left:
        lower, upper = left.pop()
        try:
            for raw_key, is_lost in _scan_visible_keys(database, lower, upper, request):
                lower = _data_key(raw_key + b"\0")
                yield raw_key, is_lost
        except CorruptionError as e:
            rounds += 1
            if e.raw_key is None or rounds > _MAX_RESTARTS:
                raise
            damaged = _data_key(e.raw_key)
            if lower < damaged:
                left += [(damaged, upper), (lower, damaged)]
                continue
            yield e.raw_key, True
            left.append((_data_key(e.raw_key + b"\0"), upper))


def _scan_visible_keys(
    database: Database, lower: bytes, upper: bytes, request: LostValues
) -> _KeyStatuses:
    scanner = EntryScanner(database, lower, upper, 0, request.end_ts)
    values = ValueCheck(database, upper, request.known_lost)
    while (batch := scanner.scan_entries()) is not None:
        for segment in batch.segments:
            lost, row = values.lost(segment.default_keys.tolist()), 0
            for key, is_long in zip(segment.keys.tolist(), segment.is_long.tolist(), strict=True):
                yield decode_data_key(key[:-TS_SIZE]), is_long and row in lost
                row += is_long


def _locked_keys(
    database: Database, lower: bytes, upper: bytes, request: LostValues
) -> _KeyStatuses:
    values = ValueCheck(database, upper, request.known_lost)
    locks = database.scan("lock", lower, upper)
    while records := locks.take(_BATCH):
        asked: dict[bytes, bytes] = {}
        for data_key, stored in records:
            try:
                raw_key, lock = decode_data_key(data_key), parse_lock(stored)
            except CorruptionError:
                continue  # the scan of this range reports the error
            is_long = lock.lock_type == PUT and lock.short_value is None
            if is_long and lock.blocks(raw_key, request.end_ts):
                asked[data_key + encode_ts(lock.start_ts)] = raw_key
        lost = values.lost(list(asked))
        yield from ((raw_key, row in lost) for row, raw_key in enumerate(asked.values()))


def _lost_raw_keys(
    database: Database, lower: bytes, upper: bytes, *, has_plain_keys: bool
) -> Iterator[KeyRange]:
    scan = database.scan_columns(BLOB_FAMILY, lower, upper)
    while (read := scan.take_stored()) is not None:
        for row in _unreadable_blob_rows(scan, *read):
            key = read[0][row]
            raw_key = key[1:] if has_plain_keys else decode_data_key(key[:-TS_SIZE])
            yield KeyRange(raw_key, raw_key + b"\0")


def _data_key(raw_key: bytes) -> bytes:
    return DATA_PREFIX + encode(raw_key)


class ValueCheck:
    """Checks which default CF keys have no readable value. Keys must be queried in order."""

    def __init__(self, database: Database, upper: bytes, known_lost: KeySet) -> None:
        self._database, self._upper, self._known_lost = database, upper, known_lost
        self._scan: ColumnScan | None = None
        # The last batch that was read: its last key, the row of each key, and its content.
        self._last = b""
        self._places: dict[bytes, int] = {}
        self._keys, self._stored = ByteStrings.of(()), StoredValues(ByteStrings.of(()))

    def lost(self, keys: Sequence[bytes]) -> set[int]:
        """Return the positions of the default CF `keys` whose values are missing or unreadable."""
        left = [
            row
            for row, key in enumerate(keys)
            if not self._known_lost or key not in self._known_lost
        ]
        lost = set(range(len(keys))).difference(left)
        at = 0
        while at < len(left):
            if keys[left[at]] > self._last and not self._load(keys[left[at]]):
                lost.add(left[at])
                at += 1
                continue
            stop = bisect_right(left, self._last, at, key=keys.__getitem__)
            rows = [row for row in left[at:stop] if keys[row] in self._places]
            lost |= set(left[at:stop]).difference(rows)
            if rows and self._scan is not None:
                index = np.array([self._places[keys[row]] for row in rows], np.int64)
                found = self._keys.thinned(index), self._stored.thinned(index)
                lost |= {rows[number] for number in _unreadable_blob_rows(self._scan, *found)}
            at = stop
        return lost

    def _load(self, key: bytes) -> bool:
        """Advance the default CF scan until the buffered records reach `key`, or the scan ends.

        Return False if corruption prevents that.
        """
        try:
            if self._scan is None:
                self._scan = self._database.scan_columns(BLOB_FAMILY, key, self._upper)
            for is_far in (False, False, True):
                if is_far:
                    self._scan.seek(key)
                read = self._scan.take_stored()
                if read is None:
                    # None of the remaining keys exists.
                    self._last, self._places = self._upper, {}
                    return True
                self._keys, self._stored = read
                self._last = self._keys[len(self._keys) - 1]
                if self._last >= key:
                    break
        except CorruptionError:
            self._scan = None
            return False
        self._places = {each: place for place, each in enumerate(self._keys.tolist())}
        return True


def _unreadable_blob_rows(
    scan: ColumnScan, keys: ByteStrings, stored: StoredValues
) -> Iterator[int]:
    """Yield the indexes of the values that are stored in a blob file and cannot be read."""
    if stored.is_blob is None:
        return
    rows = np.flatnonzero(stored.is_blob)
    keys, stored = keys.thinned(rows), stored.thinned(rows)
    at, step = 0, len(keys)
    while at < len(keys):
        stop = min(at + step, len(keys))
        try:
            at += len(scan.resolve(keys.slice(at, stop), stored.slice(at, stop)))
            step *= 2
        except CorruptionError:
            if stop - at == 1:
                yield int(rows[at])
                at += 1
            step = max(1, (stop - at) // 2)
