"""Infers the status of an unfinished transaction in a cluster that is offline.

No more records can be written. A transaction whose primary key has no commit record was not
committed, with one exception: for an async commit, the primary lock lists all other keys, and if
each of them is locked, the transaction is committed at their highest min_commit_ts. Source: TiKV's
check_txn_status, check_secondary_locks; client-go's resolveAsyncCommitLock.
"""

from __future__ import annotations

from collections.abc import Callable

from bkctl.mvcc.format.keys import TS_SIZE, versioned_key
from bkctl.mvcc.format.lock import PESSIMISTIC, Lock, parse_lock
from bkctl.store.scan.rocksdb_scan import RecordReader

FindStore = Callable[[bytes], RecordReader | None]
"""Returns the selected store for a raw user key, or None if no replica is known to be complete."""
End = tuple[int | None]
"""A transaction's outcome: (commit_ts,), or (None,) if it was rolled back."""
FindEnd = Callable[[bytes, int], End | None]
"""Returns the outcome recorded on any store for (raw user key, start_ts), or None."""


def infer_txn_outcome(
    primary: bytes, start_ts: int, find_store: FindStore, find_end: FindEnd
) -> End | None:
    """Work out from its locks whether an unfinished transaction counts as committed.

    Use this only if the cluster is offline and the transaction's primary key has no commit or
    rollback record. Only an async commit can count as committed then.

    - `find_store`: a function that returns the store that holds a given key.
    - `find_end`: a function that looks up the transaction's commit or rollback record at a key.

    The result is one of:

    - `(commit_ts,)`: the transaction is committed.
    - `(None,)`: the transaction is rolled back.
    - `None`: the outcome is unknown, because the store of one of its keys is unavailable.
    """
    is_known, lock = _find_lock(primary, start_ts, find_store)
    if not is_known:
        return None
    if lock is None or lock.lock_type == PESSIMISTIC or not lock.use_async_commit:
        return (None,)
    commit_ts = lock.min_commit_ts
    for secondary in lock.secondaries:
        end = find_end(secondary, start_ts)
        if end is not None:
            return end
        is_known, own = _find_lock(secondary, start_ts, find_store)
        if not is_known:
            return None
        if own is None or own.lock_type == PESSIMISTIC or not own.use_async_commit:
            return (None,)
        commit_ts = max(commit_ts, own.min_commit_ts)
    return (commit_ts,)


def _find_lock(raw_key: bytes, start_ts: int, find_store: FindStore) -> tuple[bool, Lock | None]:
    """Look up the lock that the transaction `start_ts` holds on a key.

    Return a pair: whether the key's store is available, and the lock, or None if there is no such
    lock.
    """
    database = find_store(raw_key)
    if database is None:
        return False, None
    value = database.get("lock", versioned_key(raw_key, 0)[:-TS_SIZE])
    lock = None if value is None else parse_lock(value)
    return True, lock if lock is not None and lock.start_ts == start_ts else None
