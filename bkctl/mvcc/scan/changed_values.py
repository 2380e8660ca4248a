"""Finds the default CF values that an import has replaced without changing their write records.

Digests cover only the write CF, because an incremental backup would otherwise have to read every
value. Values are instead compared with the backup chain where they can have been replaced:

    since the last backup, the segment                   compared values
    has no ingested default CF file                      none
    has one                                              all
    may have one (another store, or a new MANIFEST)      the imported ones

An imported version has its commit timestamp as its start timestamp. Any other start timestamp
belongs to one transaction, which writes one value for a key.

On the same store, nothing is compared unless a default CF file that is newer than the last backup
has an old version that may have arrived since. That rules out most segments after a restart, and
those in the key range of a file of deletes, which TiKV ingests to remove replicas.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Protocol

import numpy as np

from bkctl.codec.sorted_strings import search, unequal
from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.errors import CorruptionError, StorageError, unreadable_base
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.version_batch import WriteRecords, decode_timestamps, with_timestamps
from bkctl.mvcc.format.write import PUT
from bkctl.mvcc.scan.changed_files import NOT_PROVABLE, file_records
from bkctl.mvcc.scan.default_cf_values import LongValues
from bkctl.store.db.database import Database
from bkctl.store.format.ingest_history import StoreMark
from bkctl.store.format.version_state import VALUE_FAMILY
from bkctl.store.scan.decoded_blocks import KIND_BITS

_KIND_MASK, _DELETION = np.uint64((1 << KIND_BITS) - 1), 0


class ChainRecordSource(Protocol):
    """A scan that returns all key versions in a backup chain, in batches and in key order."""

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of versioned keys and their stored values, or None at the end."""


class Doubt(Enum):
    """Which default CF values of a key range an import may have replaced."""

    NONE = auto()
    IMPORTED = auto()
    ALL = auto()


def find_doubt(database: Database, lower: bytes, upper: bytes, mark: StoreMark | None) -> Doubt:
    """Return which default CF values in `[lower, upper)` an ingestion may have replaced.

    `mark` is this store's MANIFEST position at the last backup, or None if that backup did not read
    the range from this store.
    """
    ingested = None if mark is None else database.ingested_since(mark)
    if ingested is not None and ingested.meets(lower, upper):
        return Doubt.ALL
    return Doubt.NONE if ingested is not None and ingested.is_complete else Doubt.IMPORTED


def may_have_backdated_values(
    database: Database, lower: bytes, upper: bytes, mark: StoreMark | None, since: int
) -> bool:
    """Return whether default CF values with old timestamps may have arrived since a backup.

    `since` is that backup's timestamp, and `mark` is the store's MANIFEST position at the time.
    Only the data keys `[lower, upper)` are checked.
    """
    history = database.ingest_history
    if mark is None or history is None or database.last_sequence < mark.sequence:
        return True
    if history.mark.next_file < mark.next_file:
        return True  # an older copy of the store, which reuses numbers
    try:
        tables = database.tables(VALUE_FAMILY)
        files = (
            file
            for run in tables.runs(VALUE_FAMILY, lower, upper)
            for file in run.files
            if file.number >= mark.next_file or file.largest_sequence > mark.sequence
        )
        for columns in file_records(tables, files, lower, upper):
            sequences = columns.trailers >> np.uint64(KIND_BITS)
            # A compaction into the last level sets sequence numbers to 0.
            is_new = (sequences > np.uint64(mark.sequence)) | (sequences == 0)
            is_new &= columns.trailers & _KIND_MASK != _DELETION
            if (is_new & (decode_timestamps(columns.keys) <= np.uint64(since))).any():
                return True
    except NOT_PROVABLE:
        return True
    return False


class ValueComparison:
    """Compares a store's default CF values with those of a backup chain, in key order."""

    def __init__(
        self, store: LongValues, open_chain: Callable[[bytes], ChainRecordSource], doubt: Doubt
    ) -> None:
        """Prepare to compare the default CF values in `store` with those in the earlier backups.

        `doubt` says which values to compare. `open_chain(key)` starts a scan of the backups' values
        at a data key.
        """
        self._store, self._open_chain, self._doubt = store, open_chain, doubt
        self._chain: ChainRecordSource | None = None
        self._keys = self._values = ByteStrings.of(())

    def differing(self, keys: ByteStrings, writes: ByteStrings) -> I64:
        """Return the indexes of the versions whose default CF value differs in the backup chain.

        Raise NoBaseError if the chain cannot be read, and CorruptionError if the store cannot.
        """
        records = WriteRecords.read(writes)
        rows = np.flatnonzero((records.short_lengths < 0) & (records.types == PUT))
        if len(rows) and self._doubt is Doubt.IMPORTED:
            rows = rows[records.start_ts(rows) == decode_timestamps(keys.take(rows))]
        if not len(rows):
            return rows
        chunks = self._store.fetch(with_timestamps(keys.take(rows), records.start_ts(rows)))
        return rows[np.concatenate([each for chunk in chunks for each in self._compare(*chunk)])]

    def _compare(self, keys: ByteStrings, values: ByteStrings) -> Iterator[Mask]:
        """Yield masks that mark the default CF `values` that the backup chain lacks or differs in.

        Concatenated, the masks have one element for each of `keys`.
        """
        start = 0
        while start < len(keys):
            if not self._reach(keys[start]):
                yield np.ones(len(keys) - start, np.bool_)
                return
            stop = bisect_right(keys, self._keys[len(self._keys) - 1], start)
            places, is_found = search(self._keys, keys.slice(start, stop))
            yield unequal(values.slice(start, stop), self._values.take(places)) | ~is_found
            start = stop

    def _reach(self, key: bytes) -> bool:
        """Advance the scan of the backup chain's values to `key`; return False if it ends first."""
        try:
            if self._chain is None:
                self._chain = self._open_chain(key[:-TS_SIZE])
            while not len(self._keys) or self._keys[len(self._keys) - 1] < key:
                if (read := self._chain.take()) is None:
                    return False
                self._keys, self._values = read
        except (CorruptionError, StorageError) as e:
            raise unreadable_base(e) from None
        return True
