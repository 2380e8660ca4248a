"""Recognizes transactions that cannot commit at or before a read's timestamp.

TiKV refuses to commit a primary key below its lock's min_commit_ts. If that is above the read's
timestamp, the read bypasses all locks of the transaction, whose own min_commit_ts is never updated.
Readers push the primary's min_commit_ts, and so does the heartbeat of a pipelined transaction.
Source: TiKV's `check_txn_status_lock_exists` and `commit`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from bkctl.mvcc.format.keys import TS_SIZE, versioned_key
from bkctl.mvcc.format.lock import PESSIMISTIC, Lock, parse_lock
from bkctl.store.scan.rocksdb_scan import RecordReader


def is_pushed_past(lock: Lock, end_ts: int, stores: Iterable[RecordReader]) -> bool:
    """Return whether a store has the primary lock of `lock` with a min_commit_ts above `end_ts`."""
    key = versioned_key(lock.primary, 0)[:-TS_SIZE]
    for store in stores:
        value = store.get("lock", key)
        if value is None:
            continue
        primary = parse_lock(value)
        # A pessimistic lock can be lost or replaced, so its min_commit_ts proves nothing.
        if (
            (primary.start_ts, primary.primary) == (lock.start_ts, lock.primary)
            and primary.lock_type != PESSIMISTIC
            and primary.min_commit_ts > end_ts
        ):
            return True
    return False


class Bypass:
    """The transactions whose locks a read at `end_ts` ignores, because they can only commit later.

    `known` has the start timestamps of such transactions found so far. `open_stores` returns the
    stores in which to look up the primary locks of further transactions.
    """

    def __init__(
        self, end_ts: int, known: Iterable[int], open_stores: Callable[[], Iterable[RecordReader]]
    ) -> None:
        self._end_ts, self._open_stores = end_ts, open_stores
        self.known = set(known)

    def learn(self, lock: Lock) -> bool:
        """Return whether a lock's transaction can only commit later; if so, add it to `known`."""
        if not is_pushed_past(lock, self._end_ts, self._open_stores()):
            return False
        self.known.add(lock.start_ts)
        return True
