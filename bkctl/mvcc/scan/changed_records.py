"""What a store shows and a chain of backups does not: records, found by comparing both.

    store    a@5  b@7  c@9       e@3     visible puts, and deletes since the chain's end
    chain    a@5  b@2       d@4          what is restored from it
    given         b@7  c@9  D@5  e@3     puts that differ, and a delete for each key that is gone

A timestamp says nothing of when a record came in, or of whether there was one for what is gone:
garbage collection takes deletes away with what they delete, and imports bring old rows. So keys
with their timestamps are compared, which tell each version from any other. The delete of a key
that is gone stands right behind the version that the chain has: what was committed later lies
behind it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import Protocol

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U64, ByteStrings, Mask
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError, NoBaseError, StorageError
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts, encode_ts
from bkctl.mvcc.format.version_batch import VersionKeys
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.raw_scan import is_deletion

ENOUGH = 4096
"""So many records are gathered before they are given on."""
# The table in which keys are looked up by their numbers has four to eight places for each.
_SPARE_BITS = 2

Shown = Iterator[tuple[ByteStrings, ByteStrings]]
"""Keys and records that a snapshot of a store shows, in order, some at a time."""


class RecordSource(Protocol):
    """A scan of a chain's records, all versions; see `ColumnScan.take`."""

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """The next keys and records; None at the end."""


class Form(Struct, frozen=True):
    """How records tell puts from deletes, and what deletes a version of a time."""

    is_put: Callable[[ByteStrings], Mask]
    deletion: Callable[[int], bytes]


WRITES = Form(
    lambda values: values.data.take(values.starts) == PUT,
    lambda ts: bytes([DELETE]) + encode_uvarint(ts),
)
RAW_PAIRS = Form(lambda values: ~is_deletion(values), lambda ts: b"\x02")
"""Those of API V2."""


class ChangedRecords:
    """A scan of the records that differ; take from it until it gives None."""

    def __init__(self, shown: Shown, chain: RecordSource, form: Form, shown_keys: KeySum) -> None:
        """The keys of all puts that are shown are counted into `shown_keys` on the way."""
        self._ours = _Ours(shown, form, shown_keys)
        self._theirs = _Theirs(chain, form, shown_keys)
        self._form = form

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """The next keys and records; raises NoBaseError, and what the store's scan raises."""
        found: list[tuple[bytes, bytes]] = []
        while len(found) < ENOUGH:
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
        """The records of a stretch of keys, in order.

        Of some keys, the chain has `deleted` versions, by user key.
        """
        rows, others = _apart(ours, theirs)
        shown = dict(zip(ours.strings.take(rows).tolist(), values.take(rows).tolist(), strict=True))
        known = set(theirs.strings.take(others).tolist())
        new = shown.keys() - known
        changed = {key[:-TS_SIZE]: key for key in new}
        found = [(key, shown[key]) for key in new]
        replaced = {key: deleted[key] for key in deleted.keys() & changed.keys()}
        for key in known - shown.keys():
            user_key, ts = key[:-TS_SIZE], decode_ts(key[-TS_SIZE:])
            if user_key in changed:
                replaced[user_key] = key
            else:
                found.append((user_key + encode_ts(ts + 1), self._form.deletion(ts)))
        for user_key, key in replaced.items():
            if changed[user_key] > key:  # as later ones stand first
                raise NoBaseError(f"key {user_key.hex().upper()} is older than the base has it")
        return sorted(found)


class _Keys(Struct):
    """Keys in order, each with a number that hardly any other has."""

    strings: ByteStrings
    numbers: U64

    @classmethod
    def none(cls) -> _Keys:
        return cls(ByteStrings.of(()), np.empty(0, np.uint64))

    def split(self, key: bytes) -> tuple[_Keys, _Keys]:
        """Those up to a key, and those behind it."""
        stop, end = bisect_right(self.strings, key), len(self.strings)
        return (
            _Keys(self.strings.slice(0, stop), self.numbers[:stop]),
            _Keys(self.strings.slice(stop, end), self.numbers[stop:]),
        )


def _apart(ours: _Keys, theirs: _Keys) -> tuple[I64, I64]:
    """The rows of all keys that only one side has, and of few more.

    Numbers only suggest which keys both have: those are compared, and should any differ, all rows
    are given.
    """
    count, other_count = len(ours.numbers), len(theirs.numbers)
    if count and other_count:
        places = _places(ours.numbers, theirs.numbers)
        rows = np.flatnonzero(places >= 0)
        others = places.take(rows)
        if ours.strings.take(rows).equals(theirs.strings.take(others)):
            is_left = np.ones(other_count, np.bool_)
            is_left[others] = False
            return np.flatnonzero(places < 0), np.flatnonzero(is_left)
    return np.arange(count), np.arange(other_count)


def _places(numbers: U64, others: U64) -> I64:
    """Where each number is among others: -1 if it is not, and for very few that are.

    Others lie in a table, at places that their first bits tell, and hide each other at times. Both
    are in one order, so what is hidden is likely to be next to where its neighbour is.
    """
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


class _Ours:
    """What the store shows, as far as it was read; all up to the user key `reached`."""

    def __init__(self, shown: Shown, form: Form, shown_keys: KeySum) -> None:
        self._shown, self._form, self._sum = shown, form, shown_keys
        self._keys = _Keys.none()
        self._values = ByteStrings.of(())
        self.reached = b""

    def fill(self) -> bool:
        """Whether there is more; reads on if need be."""
        if not len(self._values) and (read := next(self._shown, None)) is not None:
            keys, self._values = read
            self._keys = _Keys(keys, self._sum.numbers(keys))
            self._sum.add_numbers(self._keys.numbers[self._form.is_put(self._values)])
            self.reached = keys[len(keys) - 1][:-TS_SIZE]
        return len(self._values) > 0

    def take(self, bound: bytes) -> tuple[_Keys, ByteStrings]:
        """What was read up to a key."""
        taken, self._keys = self._keys.split(bound)
        stop, values = len(taken.strings), self._values
        self._values = values.slice(stop, len(values))
        return taken, values.slice(0, stop)


class _Theirs:
    """What the chain shows, and what it has deleted, as far as that was read; as `_Ours`."""

    def __init__(self, records: RecordSource, form: Form, shown_keys: KeySum) -> None:
        self._records, self._form, self._sum = records, form, shown_keys
        self._keys = _Keys.none()
        self._deleted: list[bytes] = []
        self.reached = b""

    def fill(self) -> bool:
        """Whether there is more; reads on if need be."""
        if len(self._keys.strings) or self._deleted:
            return True
        try:
            read = self._records.take()
        except (CorruptionError, StorageError) as e:
            raise NoBaseError(f"the base cannot be read: {e}") from None
        if read is None:
            return False
        keys, values = read
        is_new = VersionKeys.read(keys, self.reached).is_new
        # Of each key the newest version counts, and is shown if it is a put.
        is_put = self._form.is_put(values)
        is_shown = is_new & is_put
        shown = keys if is_shown.all() else keys.thinned(np.flatnonzero(is_shown)).packed()
        self._keys = _Keys(shown, self._sum.numbers(shown))
        self._deleted = keys.take(np.flatnonzero(is_new & ~is_put)).tolist()
        self.reached = keys[len(keys) - 1][:-TS_SIZE]
        return self.fill()

    def take(self, bound: bytes) -> tuple[_Keys, dict[bytes, bytes]]:
        """What was read up to a key: of what is deleted, the versions by user key."""
        shown, self._keys = self._keys.split(bound)
        end = bisect_right(self._deleted, bound)
        deleted, self._deleted = self._deleted[:end], self._deleted[end:]
        return shown, {key[:-TS_SIZE]: key for key in deleted}
