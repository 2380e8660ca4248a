"""Keep lists of resolved locks short, although one transaction can have millions of locks."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from bkctl.mvcc.format.lock import DecidedLock

MOST_LISTED = 32
"""The number of locks up to which those of a transaction are listed one by one."""

_Outcome = tuple[bytes, int, int | None, bool]
LockCounts = Counter[_Outcome]


def summarize_locks(
    locks: Iterable[DecidedLock], counts: LockCounts | None = None
) -> list[DecidedLock]:
    """Return the resolved `locks` in key order, with one summary entry per large transaction.

    `counts` carries each transaction's number of locks from one call to the next, so that a
    transaction whose locks are spread thinly over many key ranges also counts as large.
    """
    counts = Counter() if counts is None else counts
    listed: dict[_Outcome, list[DecidedLock]] = {}
    for lock in locks:
        outcome = _outcome(lock)
        counts[outcome] += lock.count
        own = listed.setdefault(outcome, [])
        own.append(lock)
        if len(own) > MOST_LISTED:
            own[:] = [_merged(own)]
    found: list[DecidedLock] = []
    for outcome, own in listed.items():
        found += [_merged(own)] if counts[outcome] > MOST_LISTED and len(own) > 1 else own
    return sorted(found, key=_key)


class LocksByKey:
    """Resolved locks that can be looked up by key range."""

    def __init__(self, locks: Iterable[DecidedLock]) -> None:
        ordered = sorted(locks, key=_key)
        self._single = [lock for lock in ordered if lock.key and not lock.last_key]
        self._anywhere = [lock for lock in ordered if not (lock.key or lock.last_key)]
        self._summaries = [lock for lock in ordered if lock.last_key]

    def within(self, start: bytes, end: bytes) -> tuple[DecidedLock, ...]:
        """Return the locks and lock summaries in `[start, end)`; an empty end is unbounded."""
        first = bisect_left(self._single, start, key=_key)
        stop = bisect_left(self._single, end, key=_key) if end else None
        return (
            *(s for s in self._summaries if s.last_key >= start and (not end or s.key < end)),
            *self._anywhere,
            *self._single[first:stop],
        )


def _key(lock: DecidedLock) -> bytes:
    return lock.key


def _outcome(lock: DecidedLock) -> _Outcome:
    return lock.primary, lock.start_ts, lock.commit_ts, lock.is_presumed


def _merged(locks: list[DecidedLock]) -> DecidedLock:
    return replace(
        locks[0],
        key=min(each.key for each in locks),
        last_key=max(each.last_key or each.key for each in locks),
        count=sum(each.count for each in locks),
    )
