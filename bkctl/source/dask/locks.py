"""Resolve transaction locks on the coordinator, before stores on several machines are scanned.

A transaction's status can be on any of the stores. The coordinator therefore lists the blocking
locks and queries the stores for their status, as a local worker queries its store snapshots.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence

from bkctl.mvcc.format.keys import decode_data_key
from bkctl.mvcc.format.lock import DecidedLock, Lock, parse_lock
from bkctl.mvcc.scan.lock_inference import Home
from bkctl.mvcc.scan.lock_resolution import LockDecider
from bkctl.regions.plan import BackupRange
from bkctl.source.dask.remote import RemoteSource
from bkctl.source.model.range_progress import group_by_store, span_of
from bkctl.source.worker.key_routes import Routes


class RemoteLockDecisions:
    """The outcomes of the transactions whose locks block a distributed backup.

    The locks are grouped by store index and sorted by key. In each key range, one lock stands for
    all locks of its transaction.
    """

    def __init__(self, locks_by_store: Sequence[Sequence[DecidedLock]]) -> None:
        self._locks_by_store = locks_by_store

    def within(self, ranges: Iterable[BackupRange]) -> tuple[DecidedLock, ...]:
        """Return the resolved locks whose keys are within `ranges`."""
        found: list[DecidedLock] = []
        for brange in ranges:
            own, end = self._locks_by_store[brange.view], brange.raw_end_key
            first = bisect_left(own, brange.raw_start_key, key=lambda lock: lock.key)
            last = bisect_left(own, end, key=lambda lock: lock.key) if end else len(own)
            found += own[first:last]
        return tuple(found)


def decide_locks(
    sources: Sequence[RemoteSource],
    ranges: Sequence[BackupRange],
    end_ts: int,
    routes: Sequence[BackupRange] | None,
) -> RemoteLockDecisions:
    """Determine whether each transaction lock that blocks a read at `end_ts` was committed.

    Only locks within `ranges` are examined, and those with an unknown outcome are omitted. For an
    offline cluster, `routes` map each key to the store that has its selected replica.
    """
    decider = LockDecider(lambda: sources, None if routes is None else _home(routes, sources))
    decided: list[list[DecidedLock]] = []
    for source, own in zip(sources, group_by_store(ranges, len(sources)), strict=True):
        locks = source.blocking_locks(list(map(span_of, own)), end_ts) if own else []
        found = (decider.decide(key, lock) for key, lock in _one_per_transaction(locks, own))
        decided.append(sorted(filter(None, found), key=lambda lock: lock.key))
    return RemoteLockDecisions(decided)


def _one_per_transaction(
    locks: Iterable[tuple[bytes, bytes]], ranges: Sequence[BackupRange]
) -> Iterator[tuple[bytes, Lock]]:
    """Yield the raw user key and the lock of each transaction's first lock in each key range."""
    starts = sorted(brange.data_start_key for brange in ranges)
    seen: set[tuple[int, int, bytes]] = set()
    for data_key, value in locks:
        lock = parse_lock(value)
        identity = bisect_right(starts, data_key), lock.start_ts, lock.primary
        if identity not in seen:
            seen.add(identity)
            yield decode_data_key(data_key), lock


def _home(routes: Sequence[BackupRange], sources: Sequence[RemoteSource]) -> Home:
    found = Routes.of(routes)

    def home(raw_key: bytes) -> RemoteSource | None:
        view = found.view_of(raw_key)
        return None if view is None else sources[view]

    return home
