"""Makes a running cluster resolve the transaction locks that could hide committed versions."""

from __future__ import annotations

import time

from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import KeyIsLockedError
from bkctl.source.locks import DEFAULT_LOCK_WAIT_SECONDS
from bkctl.verdict.notice import Notify, routine

_FIRST_PAUSE, _LONGEST_PAUSE = 0.02, 2.0


class ClusterLocks:
    """The locks of a running cluster that block a read at `end_ts`.

    `bypassed` has the start_ts of the transactions that are known to commit only later.
    """

    def __init__(self, pd: PdClient, end_ts: int, notify: Notify) -> None:
        self._stores, self._end_ts, self._notify = StoreClient(pd), end_ts, notify
        self.bypassed: set[int] = set()

    def clear(self, start: bytes, end: bytes) -> None:
        """Resolve the locks in `[start, end)`, so that all commits up to `end_ts` are visible.

        Raise KeyIsLockedError if a transaction does not end in time, and its `min_commit_ts` cannot
        be pushed past `end_ts`.
        """
        deadline, pause = time.monotonic() + DEFAULT_LOCK_WAIT_SECONDS, _FIRST_PAUSE
        while True:
            lock = LockResolver(self._stores, self.bypassed).resolve(start, end, self._end_ts)
            if lock is None:
                return
            if time.monotonic() >= deadline:
                raise KeyIsLockedError(
                    f"{lock}; try again later, or specify an --end-ts below {lock.start_ts}"
                )
            if pause < _LONGEST_PAUSE <= pause * 2:
                self._notify(
                    routine(f"waiting up to {DEFAULT_LOCK_WAIT_SECONDS} s, because {lock}")
                )
            self._stores.pd.wait(pause)
            pause = min(pause * 2, _LONGEST_PAUSE)
