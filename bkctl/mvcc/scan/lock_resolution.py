"""Resolves transaction locks by looking up the transaction's status at its primary key.

As in TiKV, the primary key's write records are searched for the lock's start_ts. If one is found,
the outcome is final, whatever else the store is missing. Otherwise the lock is unresolved: the
primary key is locked too, or is on another store. If all data of an offline cluster is available,
every outcome can be inferred (`lock_inference`).

A value committed at or before the snapshot's timestamp is read with that commit_ts, although it has
no write record yet. Source: TiKV's `get_txn_commit_record`, `check_txn_status`.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import itemgetter
from typing import Protocol

from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import (
    MAX_TS,
    TS_SIZE,
    decode_data_key,
    decode_ts,
    encode_ts,
    versioned_key,
)
from bkctl.mvcc.format.lock import DELETE, PUT, DecidedLock, Lock, UnreadableStatus, parse_lock
from bkctl.mvcc.format.write import ROLLBACK, parse_write
from bkctl.mvcc.scan.lock_inference import End, FindStore, infer_txn_outcome
from bkctl.store.scan.rocksdb_scan import RecordReader, RecordScan
from bkctl.user_data import private_key

_BATCH = 256
_TAKEN = 4096
_REMEMBERED = 4096

Record = tuple[bytes, bytes]


class Decider(Protocol):
    """A source of transaction statuses for resolving locks."""

    def decide(self, raw_key: bytes, lock: Lock) -> DecidedLock | None:
        """Return the status of a lock's transaction, or None if it is unknown."""

    def why_undecided(self, lock: Lock) -> str:
        """Return a message that says why the status of a lock's transaction is unknown."""


class DecidedLocks:
    """Tells whether a lock's transaction committed, using earlier results instead of the stores."""

    def __init__(self, decided: Iterable[DecidedLock | UnreadableStatus]) -> None:
        self._known: dict[tuple[bytes, int], DecidedLock] = {}
        self._errors: dict[tuple[bytes, int] | None, str] = {}
        for each in decided:
            if isinstance(each, UnreadableStatus):
                self._errors[each.transaction] = each.message
            else:
                self._known[each.primary, each.start_ts] = each

    def decide(self, raw_key: bytes, lock: Lock) -> DecidedLock | None:
        asked = lock.primary, lock.start_ts
        # An encrypted backup's report has no primary keys.
        found = self._known.get(asked) or self._known.get((b"", lock.start_ts))
        if found is None and (error := self._errors.get(asked) or self._errors.get(None)):
            raise CorruptionError(error)
        return None if found is None else replace(found, key=raw_key)

    def why_undecided(self, lock: Lock) -> str:
        return "none of the stores being read has a commit or rollback record of the transaction"


class LockDecider:
    """Determines the status of a lock's transaction by looking up its primary key in the stores."""

    def __init__(
        self, open_stores: Callable[[], Iterable[RecordReader]], find_store: FindStore | None = None
    ) -> None:
        """Prepare to look up whether transactions committed or rolled back.

        - `open_stores`: a function that returns the stores to search.
        - `find_store`: a function that returns the store that holds a given key. If it is passed,
          the outcome of an unfinished transaction is inferred from its locks. That is safe only
          if the cluster is offline.
        """
        self._open_stores, self._find_store = open_stores, find_store
        self._known: dict[tuple[bytes, int], tuple[int | None, bool] | None] = {}

    def decide(self, raw_key: bytes, lock: Lock) -> DecidedLock | None:
        """Return the status of a lock's transaction, or None if the stores do not show it."""
        asked = lock.primary, lock.start_ts
        if asked not in self._known:
            if len(self._known) >= _REMEMBERED:
                self._known.clear()
            found, is_presumed = self._find_end(*asked), False
            if found is None and self._find_store is not None:
                found, is_presumed = (
                    infer_txn_outcome(*asked, self._find_store, self._find_end),
                    True,
                )
            self._known[asked] = None if found is None else (found[0], is_presumed)
        if (known := self._known[asked]) is None:
            return None
        commit_ts, is_presumed = known
        return DecidedLock(raw_key, lock.primary, lock.start_ts, commit_ts, is_presumed)

    def _find_end(self, primary: bytes, start_ts: int) -> End | None:
        ends = (_find_end(database, primary, start_ts) for database in self._open_stores())
        return next((end for end in ends if end is not None), None)

    def why_undecided(self, lock: Lock) -> str:
        """Return a message that says why the status of a lock's transaction is unknown."""
        key = versioned_key(lock.primary, 0)[:-TS_SIZE]
        for database in self._open_stores():
            value = database.get("lock", key)
            if value is not None and parse_lock(value).start_ts == lock.start_ts:
                return (
                    "its primary is locked too, so the transaction is neither committed nor "
                    "rolled back"
                )
        return (
            "this store has no record of the primary key, so the transaction's status is on "
            "another store"
        )


def _find_end(database: RecordReader, primary: bytes, start_ts: int) -> End | None:
    """Look up a transaction's commit or rollback record at its primary key in one store.

    Return `(commit_ts,)` for a commit, `(None,)` for a rollback, and None if there is no record.
    """
    first = versioned_key(primary, MAX_TS)
    last = first[:-TS_SIZE] + encode_ts(start_ts)
    # A transaction's records are at or after its start_ts, and newer versions sort first.
    scan = database.scan("write", first, last + b"\0", readahead=0)
    while records := scan.take(_BATCH):
        for key, value in records:
            try:
                record = parse_write(value)
            except CorruptionError as e:
                raise CorruptionError(
                    f"{e} at key {private_key(key)} in the write column family, so the "
                    "status of a transaction cannot be checked"
                ) from None
            commit_ts = decode_ts(key[-TS_SIZE:])
            if record.start_ts == start_ts:
                return (None if record.write_type == ROLLBACK else commit_ts,)
            if commit_ts == start_ts and record.has_overlapped_rollback:
                return (None,)
    return None


class WithDecided:
    """A scan of the write CF that also includes the writes of committed but still locked keys."""

    def __init__(self, scan: RecordScan, decided: Iterable[Record]) -> None:
        """Prepare to return the records of the write CF scan `scan` and of `decided`, in key order.

        A transaction can commit and still leave locks in place of some write records. `decided`
        supplies those missing write records, sorted by key.
        """

        def stored() -> Iterator[Record]:
            while records := scan.take(_BATCH):
                yield from records

        self._records = heapq.merge(stored(), decided, key=itemgetter(0))

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        records = list(islice(self._records, _TAKEN))
        if not records:
            return None
        keys, values = zip(*records, strict=True)
        return ByteStrings.of(keys), ByteStrings.of(values)


def committed_records(locks: Iterator[Record], end_ts: int, decider: Decider) -> Iterator[Record]:
    """Yield, in key order, a write record for each lock whose transaction committed by `end_ts`.

    `locks` are (data key, lock record) pairs, all of which must already be resolved.
    """
    for data_key, value in locks:
        raw_key, lock = decode_data_key(data_key), parse_lock(value)
        if not lock.blocks(raw_key, end_ts):
            continue
        decided = decider.decide(raw_key, lock)
        if decided is not None and decided.commit_ts is not None and decided.commit_ts <= end_ts:
            yield data_key + encode_ts(decided.commit_ts), _write_record(lock)


def _write_record(lock: Lock) -> bytes:
    """Return the write record that committing a lock produces."""
    if lock.lock_type not in (PUT, DELETE):
        raise CorruptionError(
            f"cannot resolve a transaction lock of type {lock.lock_type} as committed: it holds "
            "no value, because it is neither a Put nor a Delete"
        )
    record = bytes([lock.lock_type]) + encode_uvarint(lock.start_ts)
    if lock.short_value is None:
        return record
    return record + b"v" + bytes([len(lock.short_value)]) + lock.short_value
