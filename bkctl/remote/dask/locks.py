"""Resolve transaction locks on the coordinator, before stores on several machines are scanned.

A transaction's status can be on any of the stores. The coordinator therefore lists the blocking
locks and queries the stores for their status, as a local worker queries its store snapshots.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.mvcc.format.lock import DecidedLock, UnreadableStatus, parse_lock
from bkctl.mvcc.scan.lock_inference import FindStore
from bkctl.mvcc.scan.lock_resolution import LockDecider
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import group_by_store, span_of
from bkctl.remote.dask.remote import RemoteSource
from bkctl.source.worker.key_routes import Routes

Decisions = tuple[DecidedLock | UnreadableStatus, ...]


class _RangeDecisions(Struct, frozen=True):
    start: bytes
    end: bytes
    decisions: Decisions


class RemoteLockDecisions:
    """The outcomes of the transactions whose locks block a distributed backup.

    Each key range records only one lock per transaction, because all locks of a transaction have
    the same outcome. The outcomes hold for any part of that range, and for any replica.
    """

    def __init__(self, ranges: Iterable[_RangeDecisions]) -> None:
        self._ranges = sorted(ranges, key=lambda each: each.start)

    def within(self, ranges: Iterable[BackupRange]) -> Decisions:
        """Return the outcomes of the transactions that may hold locks within the key `ranges`."""
        numbers: set[int] = set()
        for start, end in map(span_of, ranges):
            first = bisect_right(self._ranges, start, key=lambda each: each.end)
            numbers.update(range(first, bisect_left(self._ranges, end, key=lambda e: e.start)))
        return tuple(each for n in sorted(numbers) for each in self._ranges[n].decisions)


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
    decider = LockDecider(lambda: sources, None if routes is None else _find_store(routes, sources))
    found = []
    for source, own in zip(sources, group_by_store(ranges, len(sources)), strict=True):
        spans = list(map(span_of, own))
        answers = source.blocking_locks(spans, end_ts) if own else []
        for span, (locks, error) in zip(spans, answers, strict=True):
            decisions: list[DecidedLock | UnreadableStatus] = []
            if error:
                decisions.append(UnreadableStatus(source.agent.prefix + error))
            for data_key, value in locks:
                lock = parse_lock(value)
                try:
                    decisions += filter(None, [decider.decide(decode_data_key(data_key), lock)])
                except CorruptionError as e:
                    decisions.append(UnreadableStatus(str(e), (lock.primary, lock.start_ts)))
            if decisions:
                found.append(_RangeDecisions(*span, tuple(decisions)))
    return RemoteLockDecisions(found)


def _find_store(routes: Sequence[BackupRange], sources: Sequence[RemoteSource]) -> FindStore:
    found = Routes.of(routes)

    def find_store(raw_key: bytes) -> RemoteSource | None:
        store_index = found.store_index_of(raw_key)
        return None if store_index is None else sources[store_index]

    return find_store
