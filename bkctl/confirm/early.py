"""Ask TiKV about a backup's finished key ranges, while its scan continues.

The answers are only a cache. The comparison still cuts its pieces from the requested keys, and asks
for whatever is missing, so no error matters here. They are no progress either, or a backlog of them
would hide a scan that is stuck.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import suppress

from bkctl.clients.checksum import Sums
from bkctl.confirm.changes import ChangeQuery, ChangeTotals, cut_at
from bkctl.confirm.cluster import ClusterAccess, ClusterSnapshot
from bkctl.confirm.queues import StoreQueues
from bkctl.confirm.rotation import distance, first_cursor
from bkctl.errors import BkctlError, ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import progress

EarlyAnswers = dict[bytes, tuple[KeySet, Sums]]
"""Keys and their sums, by their first key."""
_MOST_UNCHANGED = 128


class EarlyRequests(ABC):
    """Asks about the ranges that it is given, while another thread calls `run`."""

    def __init__(self, access: ClusterAccess) -> None:
        self._access = access
        self._news, self._is_over = threading.Condition(), False
        self._finished: list[KeyRange] = []

    @abstractmethod
    def add_range(self, keys: KeyRange, files: Iterable[KeyRange]) -> None:
        """Note a finished range, and the keys of its files."""

    def add(self, keys: KeyRange) -> None:
        """Note keys that need an answer of their own."""
        with self._news:
            self._finished.append(keys)
            self._news.notify()

    def stop(self) -> None:
        """Send no further request. `run` returns when the running ones have been answered."""
        with self._news:
            self._is_over = True
            self._news.notify_all()

    def run(self) -> None:
        """Ask about finished keys until `stop` is called, or the cluster fails."""
        access = self._access
        with self._news:
            self._news.wait_for(lambda: self._finished or self._is_over)
        with suppress(BkctlError, OSError, MemoryError):
            self._check()
            with access.connect() as pd, pd.ending_if(access.is_cancelled):
                cluster = ClusterSnapshot(pd, access, self._check)
                self._ask_all(cluster, cluster.comparable())

    @abstractmethod
    def _ask_all(self, cluster: ClusterSnapshot, comparable: KeySet) -> None: ...

    def _check(self) -> None:
        if not self._is_over:
            try:
                self._access.check_gc()
            except ClusterError:
                self.stop()
        if self._is_over or self._access.is_cancelled():
            raise ClusterError("the scan has ended")


class EarlyTotals(EarlyRequests):
    """Fills `totals` with the changes since `start_ts`, for an incremental backup.

    Ranges without changes wait for one another, so that they can share their requests.
    """

    def __init__(self, access: ClusterAccess, start_ts: int) -> None:
        super().__init__(access)
        self._start_ts, self.totals = start_ts, ChangeTotals()
        self._unchanged: list[KeyRange] = []
        self._files: list[KeyRange] = []

    def add_range(self, keys: KeyRange, files: Iterable[KeyRange]) -> None:
        with self._news:
            if own := list(files):
                self._files += own
                self.add(keys)
            else:
                self._unchanged.append(keys)
            if len(self._unchanged) >= _MOST_UNCHANGED:
                while self._unchanged:
                    self.add(self._unchanged.pop())

    def _ask_all(self, cluster: ClusterSnapshot, comparable: KeySet) -> None:
        progress.ignore_this_thread()
        query = ChangeQuery(cluster, self._start_ts, self.totals, self._check, is_early=True)
        while not (self._is_over or query.refusal):
            self._check()
            with self._news:
                self._news.wait_for(lambda: self._finished or self._is_over)
                finished, self._finished = self._finished, []
                files, self._files = self._files, []
            query.ask(cut_at(comparable & KeySet.of(finished), files))


class EarlyChecksums(EarlyRequests):
    """Fills `answers` with the checksums of a full backup's files."""

    def __init__(self, access: ClusterAccess) -> None:
        super().__init__(access)
        self._cursor = first_cursor(access.end_ts)
        self._queues: StoreQueues[KeySet] = StoreQueues()
        self.answers: EarlyAnswers = {}

    def add_range(self, keys: KeyRange, files: Iterable[KeyRange]) -> None:
        for each in files:
            self.add(each)

    def _ask_all(self, cluster: ClusterSnapshot, comparable: KeySet) -> None:
        with cluster.pd.threads(count := cluster.threads, "early") as threads:
            try:
                list(threads.map(lambda _: self._ask(cluster, comparable), range(count)))
            finally:
                self.stop()

    def _ask(self, cluster: ClusterSnapshot, comparable: KeySet) -> None:
        progress.ignore_this_thread()
        while (task := self._next()) is not None:
            if isinstance(task, KeyRange):
                if keys := comparable.within(task):
                    store = cluster.checksums.store_of(keys)
                    with self._news:
                        self._queues.add(store, distance(self._cursor, keys), keys)
                continue
            (store, keys), answer = task, None
            with suppress(ClusterError):
                answer = cluster.checksums.of(keys)
                self.answers[keys.ranges[0].start_key] = keys, answer
            with self._news:
                self._queues.finish(store, is_answered=answer is not None)

    def _next(self) -> KeyRange | tuple[int, KeySet] | None:
        """Wait for a file that is in no queue yet, or for a store's next keys, or for the end."""
        with self._news:
            while not self._is_over:
                task = self._finished.pop() if self._finished else self._queues.take()
                if task is not None:
                    self._news.notify()  # There may be work for another thread too.
                    return task
                self._news.wait()
        return None
