"""Decide when locked ranges are worth new store snapshots, and which stores those must be of.

Opening a large store takes minutes, so a retry waits for a sign that its locks have gone: the
cluster's answer, or the records that the stores append to their WALs. A sign can be missed. Stores
that have changed are therefore also opened at growing intervals, and once more when the time is up.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from bkctl.mvcc.format.lock import BlockingLock
from bkctl.mvcc.scan.lock_watch import LockQuery, StoreLockWatch
from bkctl.regions.plan import BackupRange
from bkctl.source.locks import Ask
from bkctl.source.results import RangeFailure

_FIRST_INTERVAL = 2.0
_BACKOFF = 4
# The first retry without any sign, although all WAL records were seen.
_SIGNLESS_SECONDS = 60.0


class RetryGate:
    """Decides when key ranges that failed on transaction locks are worth retrying.

    When a retry is due, `stores` has the indexes of the stores that need a new snapshot. They are
    positions in the constructor's `watches`.
    """

    def __init__(
        self,
        watches: Sequence[StoreLockWatch],
        query: LockQuery,
        clock: Callable[[], float],
        *,
        ask: Ask | None = None,
        bypassed: Collection[int] = (),
        homes: Callable[[BackupRange], set[int]] = lambda brange: {0},
        has_cluster_stopped: Callable[[], bool] | None = None,
    ) -> None:
        """Prepare to watch the stores for the release of the locks that block the read `query`.

        - `watches`: for each store, an object that reports its new writes and released locks.
        - `ask`: asks the running cluster to resolve locks.
        - `bypassed`: the growing set of transactions that can commit only after the read timestamp.
        - `homes`: returns the indexes of the stores from which a key range was read.
        - `has_cluster_stopped`: asks PD whether all stores are stopped, in which case a retry can
          infer the outcome of unfinished transactions.
        """
        self._watches, self._query, self._clock, self._ask = watches, query, clock, ask
        self._bypassed, self._homes, self._has_stopped = bypassed, homes, has_cluster_stopped
        self._started_at = self._next_guess = clock()
        self._witnesses: dict[BlockingLock, set[int]] = {}
        self._used_bypassed: frozenset[int] = frozenset()
        self._changed: set[int] = set()
        self._unseen: set[int] = set()
        self._is_any_running = True
        self._has_guessed = self._was_freed = False
        self.stores: frozenset[int] = frozenset()

    def close(self) -> None:
        """Stop watching the stores for released transaction locks."""
        for watch in self._watches:
            watch.close()

    def is_due(self, locked: Sequence[RangeFailure], is_last: bool) -> bool:
        """Return whether to retry the `locked` ranges now; if so, the caller must do that.

        `is_last` means that the time is up.
        """
        if self._ask is None:
            return self._decide(locked, locked, is_last, is_freed=False)
        answers = self._ask(locked)
        pairs = zip(locked, answers, strict=True)
        hopeful = [failure for failure, answer in pairs if answer is None or not answer.is_held]
        return self._decide(locked, hopeful, is_last, is_freed=not any(answers))

    def is_applied(self, freed: Sequence[RangeFailure], is_last: bool) -> bool:
        """Return whether to retry the key ranges `freed`, whose locks the cluster has resolved.

        A store may apply the resolution only later. If the result is True, the caller must retry
        now. `is_last` means that the time for waiting is up.
        """
        return self._decide(freed, freed, is_last, is_freed=True)

    def is_any_running(self, locked: Sequence[RangeFailure]) -> bool:
        """Return whether TiKV runs on any store now. What else the stores show is remembered."""
        self._look(locked)
        return self._is_any_running

    def _decide(
        self,
        locked: Sequence[RangeFailure],
        hopeful: Sequence[RangeFailure],
        is_last: bool,
        *,
        is_freed: bool,
    ) -> bool:
        self._look(locked)
        if is_freed and not self._was_freed:
            self._next_guess = self._clock()
        self._was_freed = is_freed
        # The backup needs every range, so until the end a retry waits for all of them.
        if not hopeful or (len(hopeful) < len(locked) and not is_last):
            return False
        ended = [failure for failure in hopeful if self._has_ended(failure)]
        homes = {number for failure in locked for number in self._homes(failure.backup_range)}
        if len(ended) == len(locked) and not is_last:
            wanted = homes.union(*map(self._witness_of, ended))
        elif self._has_stopped and not self._is_any_running and self._has_stopped():
            wanted, self._has_stopped = homes, None
        elif is_last and (ended or self._changed):
            wanted = homes | self._changed
        elif self._changed and self._is_time_to_guess(is_freed):
            is_first = not self._has_guessed and homes & self._changed
            wanted, self._has_guessed = homes if is_first else homes | self._changed, True
        else:
            return False
        self._begin_retry(wanted)
        return True

    def _look(self, locked: Sequence[RangeFailure]) -> None:
        locks = frozenset(failure.lock for failure in locked if failure.lock is not None)
        query = LockQuery(locks, self._query.end_ts, self._query.decides)
        self._is_any_running = False
        for number, watch in enumerate(self._watches):
            news = watch.look(query)
            self._is_any_running |= news.is_running
            if news.has_changed:
                self._changed.add(number)
            if not news.is_complete:
                self._unseen.add(number)
            for lock in news.ended:
                self._witnesses.setdefault(lock, set()).add(number)

    def _has_ended(self, failure: RangeFailure) -> bool:
        lock = failure.lock
        if lock is None:
            return False
        is_bypassed = lock.start_ts in self._bypassed and lock.start_ts not in self._used_bypassed
        return is_bypassed or lock in self._witnesses

    def _witness_of(self, failure: RangeFailure) -> set[int]:
        """Return the extra store that a retry must open to see that a range's lock was released.

        The result is a set of one store index. It is empty if no store shows the release, or if a
        store from which the range was read shows it.
        """
        seen = self._witnesses.get(failure.lock, set()) if failure.lock else set()
        return set() if not seen or seen & self._homes(failure.backup_range) else {min(seen)}

    def _is_time_to_guess(self, is_freed: bool) -> bool:
        now = self._clock()
        is_likely = is_freed or bool(self._unseen)
        return now >= self._next_guess and (
            is_likely or now >= self._started_at + _SIGNLESS_SECONDS
        )

    def _begin_retry(self, wanted: set[int]) -> None:
        if not self._is_any_running:  # Only all stores together show every outcome.
            wanted = set(range(len(self._watches)))
        self.stores = frozenset(wanted)
        self._witnesses.clear()
        self._used_bypassed = frozenset(self._bypassed)
        self._changed -= wanted
        # The retry may find other locks, whose end the remaining stores have already written.
        self._unseen = set(self._changed)
        now = self._clock()
        self._next_guess = now + max(_FIRST_INTERVAL, (now - self._started_at) * (_BACKOFF - 1))
