"""Finds the records of an incremental backup by comparing a store with the backup chain.

    store    a@5  b@7  c@9       e@3     visible puts, and deletes since the chain's end
    chain    a@5  b@2       d@4          the state that the chain restores
    result        b@7  c@9  D@5  e@3     puts that differ, and a delete for each removed key

Timestamps alone do not show when a record arrived or whether a key was deleted: GC removes deletes
along with the deleted versions, and imports add rows with old timestamps. An import can even
replace a version under its timestamp. Keys are therefore compared including their timestamps and a
hash of their records. The delete for a removed key gets the timestamp of the chain's version plus
one, so that any later commit supersedes it. A replaced version keeps its timestamp, because every
reader of a chain prefers the newer backup.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U64, ByteStrings, Mask
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError, NoBaseError, StorageError, unreadable_base
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts, encode_ts
from bkctl.mvcc.format.version_batch import VersionKeys, WriteRecords
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.changed_values import ChainRecordSource, ValueComparison
from bkctl.mvcc.scan.raw_scan import is_deletion
from bkctl.user_data import private_key

MIN_BATCH_RECORDS = 4096
"""The number of records that are collected before they are returned."""
# The hash table for matching keys has four to eight slots per key.
_SPARE_BITS = 2

VisibleBatches = Iterator[tuple[ByteStrings, ByteStrings]]
"""Batches of the keys and records that are visible in a store's snapshot, in key order."""


class RecordCallbacks(Struct, frozen=True):
    """Callbacks that let one comparison handle both transactional and RawKV records.

    - `is_put`: takes a batch of stored records, and returns for each whether it is a put.
    - `deletion`: takes a timestamp, and returns a stored record that marks a key as deleted.
    - `numbers`: takes a digest, keys and their stored records, and returns a hash of each version.
    """

    is_put: Callable[[ByteStrings], Mask]
    deletion: Callable[[int], bytes]
    numbers: Callable[[KeySum, ByteStrings, ByteStrings], U64]


WRITES = RecordCallbacks(
    lambda values: values.data.take(values.starts) == PUT,
    lambda ts: bytes([DELETE]) + encode_uvarint(ts),
    lambda sums, keys, values: sums.hash_records(keys, WriteRecords.read(values)).numbers,
)
RAW_PAIRS = RecordCallbacks(
    lambda values: ~is_deletion(values), lambda ts: b"\x02", KeySum.pair_numbers
)
"""The record format of RawKV API V2."""


class ChangedRecords:
    """A scan of the records that differ between a store and a backup chain."""

    def __init__(
        self,
        visible: VisibleBatches,
        chain: ChainRecordSource,
        form: RecordCallbacks,
        hashes: KeySum,
        long_values: ValueComparison | None = None,
    ) -> None:
        """Prepare to compare a key range of a store with the earlier backups (the backup chain).

        - `visible`: batches of the keys and records that are visible in the store.
        - `chain`: a scan of the records in the backup chain.
        - `form`: how to recognize puts and build deletes in this record format.
        - `hashes`: hashes the versions of both sides.
        - `long_values`: compares the default CF values too, if they may have been replaced.
        """
        self._ours = _StoreSide(visible, form, hashes)
        self._theirs = _ChainSide(chain, form, hashes)
        self._form, self._long_values = form, long_values

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next keys that changed since the base backup, with their records.

        Return None at the end. Raise NoBaseError if the base backup cannot be compared with the
        store. Errors from reading the store propagate.
        """
        found: list[tuple[bytes, bytes]] = []
        while len(found) < MIN_BATCH_RECORDS:
            reached = [side.reached for side in (self._ours, self._theirs) if side.fill()]
            if not reached:
                break
            bound = min(reached) + b"\xff" * TS_SIZE
            found += self._compare(*self._ours.take(bound), *self._theirs.take(bound))
        if not found:
            return None
        keys, records = zip(*found, strict=True)
        return ByteStrings.of(keys), ByteStrings.of(records)

    def _compare(
        self, ours: _Keys, values: ByteStrings, theirs: _Keys, deleted: dict[bytes, bytes]
    ) -> list[tuple[bytes, bytes]]:
        """Return the sorted (key, record) pairs that an incremental backup needs for a key range.

        These are the store's versions that the earlier backups lack, plus a delete for each key
        that is in the earlier backups but no longer in the store.

        - `ours`, `values`: the versioned keys and the records that are visible in the store.
        - `theirs`: the versioned keys that the earlier backups would restore.
        - `deleted`: for each user key that the earlier backups delete, the delete's versioned key.
        """
        rows, others = _unmatched_rows(ours, theirs)
        known = dict(
            zip(theirs.strings.take(others).tolist(), theirs.numbers[others].tolist(), strict=True)
        )
        visible = ours.strings.take(rows).tolist()
        pairs = zip(visible, ours.numbers[rows].tolist(), strict=True)
        rows = rows[np.array([known.get(key) != number for key, number in pairs], np.bool_)]
        if self._long_values is not None and len(rows) < len(values):
            same = np.delete(np.arange(len(values)), rows)
            differing = self._long_values.differing(ours.strings.take(same), values.take(same))
            rows = np.concatenate((rows, same[differing]))
        found = list(zip(ours.strings.take(rows).tolist(), values.take(rows).tolist(), strict=True))
        changed = {key[:-TS_SIZE]: key for key, _ in found}
        replaced = {key: deleted[key] for key in deleted.keys() & changed.keys()}
        for key in known.keys() - visible:
            user_key, ts = key[:-TS_SIZE], decode_ts(key[-TS_SIZE:])
            if user_key in changed:
                replaced[user_key] = key
            else:
                found.append((user_key + encode_ts(ts + 1), self._form.deletion(ts)))
        for user_key, key in replaced.items():
            if changed[user_key] > key:  # newer versions sort first
                raise NoBaseError(
                    f"key {private_key(user_key)} is older in the store than in the base backup, "
                    "so an incremental backup cannot record the change (a restore would prefer "
                    "the base backup's newer version)"
                )
        return sorted(found)


class _Keys(Struct):
    """Sorted keys with a 64-bit hash of each key and its record."""

    strings: ByteStrings
    numbers: U64

    @classmethod
    def none(cls) -> _Keys:
        return cls(ByteStrings.of(()), np.empty(0, np.uint64))

    def split(self, key: bytes) -> tuple[_Keys, _Keys]:
        """Return two groups of keys: those up to and including `key`, and those after it."""
        stop, end = bisect_right(self.strings, key), len(self.strings)
        return (
            _Keys(self.strings.slice(0, stop), self.numbers[:stop]),
            _Keys(self.strings.slice(stop, end), self.numbers[stop:]),
        )


def _unmatched_rows(ours: _Keys, theirs: _Keys) -> tuple[I64, I64]:
    """Narrow down which keys may differ between two sorted lists of keys.

    Return two arrays of indexes, one into `ours` and one into `theirs`. Every key that is in only
    one list is included. Some keys that are in both may be included too, so the caller must compare
    the remaining keys exactly.
    """
    count, other_count = len(ours.numbers), len(theirs.numbers)
    if count and other_count:
        places = _match_hashes(ours.numbers, theirs.numbers)
        rows = np.flatnonzero(places >= 0)
        others = places.take(rows)
        if ours.strings.take(rows).equals(theirs.strings.take(others)):
            is_left = np.ones(other_count, np.bool_)
            is_left[others] = False
            return np.flatnonzero(places < 0), np.flatnonzero(is_left)
    return np.arange(count), np.arange(other_count)


def _match_hashes(numbers: U64, others: U64) -> I64:
    """Return, for each 64-bit hash in `numbers`, its index in `others`, or -1 if it is not found.

    The search favours speed: rarely, it returns -1 for a hash that is present.
    """
    # The table is indexed by a hash's top bits, and collisions overwrite entries. Both arrays are
    # in key order, so an overwritten entry is searched for next to its neighbour's match.
    bits = len(others).bit_length() + _SPARE_BITS
    shift, table = np.uint64(64 - bits), np.zeros(1 << bits, np.int32)
    table[(others >> shift).view(np.int64)] = np.arange(len(others), dtype=np.int32)
    places: I64 = table.take((numbers >> shift).view(np.int64)).astype(np.int64)
    missed = np.flatnonzero(others.take(places) != numbers)
    for step in (1, -1, 1):
        guesses = (places.take(missed - step, mode="clip") + step) % len(others)
        places[missed] = guesses
        missed = missed[others.take(guesses) != numbers.take(missed)]
    places[missed] = -1
    return places


class _StoreSide:
    """A read buffer for the store's visible records, which are compared with the backup chain.

    `reached` is the last user key that has been read.
    """

    def __init__(self, visible: VisibleBatches, form: RecordCallbacks, hashes: KeySum) -> None:
        self._visible, self._form, self._sum = visible, form, hashes
        self._keys = _Keys.none()
        self._values = ByteStrings.of(())
        self.reached = b""

    def fill(self) -> bool:
        """Refill the buffer if it is empty, and return whether it has records."""
        if not len(self._values) and (read := next(self._visible, None)) is not None:
            keys, self._values = read
            self._keys = _Keys(keys, self._form.numbers(self._sum, keys, self._values))
            self.reached = keys[len(keys) - 1][:-TS_SIZE]
        return len(self._values) > 0

    def take(self, bound: bytes) -> tuple[_Keys, ByteStrings]:
        """Remove and return the store's buffered keys and records, up to and including `bound`."""
        taken, self._keys = self._keys.split(bound)
        stop, values = len(taken.strings), self._values
        self._values = values.slice(stop, len(values))
        return taken, values.slice(0, stop)


class _ChainSide:
    """A read buffer for the backup chain's keys, which are compared with the store.

    It holds both visible and deleted keys. `reached` is the last user key that has been read.
    """

    def __init__(self, records: ChainRecordSource, form: RecordCallbacks, hashes: KeySum) -> None:
        self._records, self._form, self._sum = records, form, hashes
        self._keys = _Keys.none()
        self._deleted: list[bytes] = []
        self.reached = b""

    def fill(self) -> bool:
        """Refill the buffer if it is empty, and return whether it has keys."""
        if len(self._keys.strings) or self._deleted:
            return True
        try:
            if (read := self._records.take()) is None:
                return False
            self._buffer(*read)
        except (CorruptionError, StorageError) as e:
            raise unreadable_base(e) from None
        return self.fill()

    def _buffer(self, keys: ByteStrings, values: ByteStrings) -> None:
        is_new = VersionKeys.read(keys, self.reached).is_new
        # Only a key's newest version matters, and it is visible if it is a put.
        is_put = self._form.is_put(values)
        is_visible = is_new & is_put
        visible = keys if is_visible.all() else keys.thinned(np.flatnonzero(is_visible)).packed()
        self._keys = _Keys.none()
        if len(visible):
            numbers = self._form.numbers(self._sum, visible, values.take(is_visible))
            self._keys = _Keys(visible, numbers)
        self._deleted = keys.take(np.flatnonzero(is_new & ~is_put)).tolist()
        self.reached = keys[len(keys) - 1][:-TS_SIZE]

    def take(self, bound: bytes) -> tuple[_Keys, dict[bytes, bytes]]:
        """Remove and return the earlier backups' buffered keys, up to and including `bound`.

        Return a pair. Its first element has the keys that a restore would bring back. Its second is
        a dict of the deleted keys, from the key without a timestamp to the key with the delete's
        timestamp.
        """
        visible, self._keys = self._keys.split(bound)
        end = bisect_right(self._deleted, bound)
        deleted, self._deleted = self._deleted[:end], self._deleted[end:]
        return visible, {key[:-TS_SIZE]: key for key in deleted}
