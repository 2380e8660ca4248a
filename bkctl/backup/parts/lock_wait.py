"""Wait between the attempts of a per-store backup (`--part`) until its locks can have gone."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from bkctl.backup.job import Job
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.request import BackupRequest
from bkctl.errors import CancelledError
from bkctl.mvcc.scan.lock_watch import LockNews, LockQuery
from bkctl.source.dispatch.dispatcher import RunResult
from bkctl.source.dispatch.executor import Executor
from bkctl.source.dispatch.lock_retry import LOCKED, IsDue, Timeout, wait_for_locks
from bkctl.source.dispatch.range_failure import RangeFailure
from bkctl.source.dispatch.resolve_locks import end_locks
from bkctl.source.dispatch.retry_gate import RetryGate
from bkctl.source.scan.remedies import cluster_asker, open_gate
from bkctl.storage.url import open_storage

_MOST_FREED = 5
# A follower may apply the cluster's resolution later.
_APPLY_SECONDS = 20.0
_PAUSE_SECONDS = 2.0


class LockWait:
    """The locks that made the latest attempt fail, and the time that is left to wait for them."""

    def __init__(
        self,
        request: BackupRequest,
        notify: Callable[[str], None],
        is_cancelled: Callable[[], bool],
    ) -> None:
        self._request, self._notify, self._is_cancelled = request, notify, is_cancelled
        self._timeout = request.wait_locks or Timeout(0)
        self._deadline = self._timeout.clock() + self._timeout.seconds
        self._gate: RetryGate | None = None
        self._others: _OtherStores | None = None
        self._locked: list[RangeFailure] = []
        self._freed: list[RangeFailure] = []
        self._freed_count = 0

    def end(self, result: RunResult, job: Job, executor: Executor, others: object) -> None:
        """Note the locks of an attempt's `result`, and have the cluster resolve them if it may.

        `others` is the signature that the other stores' states had when replicas were selected.
        """
        self._locked, self._freed = [f for f in result.failures if f.kind == LOCKED], []
        if not self._locked:
            return
        request, end_ts = self._request, job.scope.end_ts
        ask = cluster_asker(request, job.stores.ident, end_ts, self._notify, self._is_cancelled)
        if self._others is None:
            self._others = _OtherStores(job)
            watches = executor.watch_locks(job.stores.first), self._others
            self._gate = open_gate(watches, request, end_ts, ask, lambda brange: {0, 1})
        self._others.signature = others
        if ask is not None:
            stays, self._freed = end_locks(self._locked, ask)
            result.failures = [f for f in result.failures if f.kind != LOCKED] + stays + self._freed

    def wait(self) -> bool:
        """Return True as soon as another attempt is worth its cost, or False if none will be.

        Raise CancelledError if the backup is interrupted.
        """
        gate, timeout = self._gate, self._timeout
        if gate is None or not self._locked:
            return False
        if self._freed and self._freed_count < _MOST_FREED:
            self._freed_count += 1
            if self._is_due(self._freed, _APPLY_SECONDS, 0.0, gate.is_applied):
                return True
        return self._is_due(
            self._locked, self._deadline - timeout.clock(), _PAUSE_SECONDS, gate.is_due
        )

    def close(self) -> None:
        """Stop watching the store."""
        if self._gate is not None:
            self._gate.close()

    def _is_due(
        self, locked: list[RangeFailure], seconds: float, pause: float, is_due: IsDue
    ) -> bool:
        left = wait_for_locks(
            RunResult(failures=list(locked)),
            replace(self._timeout, seconds=seconds),
            lambda ranges: RunResult(),
            self._is_cancelled,
            pauses=(pause, _PAUSE_SECONDS),
            is_due=is_due,
        )
        if left.cancelled:
            raise CancelledError(0)
        return not left.failures


class _OtherStores:
    """A watch on the states of the other stores, which can select other replicas when they change.

    With a quorum of stopped stores, they also let the outcome of a transaction be inferred.
    """

    def __init__(self, job: Job) -> None:
        self._folder = PartsFolder(open_storage(job.request.storage), job.name)
        self._store_id = job.store_id
        self.signature: object = None

    def look(self, query: LockQuery) -> LockNews:
        before, self.signature = self.signature, self._folder.signature(self._store_id)
        is_same = before == self.signature
        return LockNews(not is_same, is_complete=is_same, is_running=False)

    def close(self) -> None:
        self._folder.storage.close()
