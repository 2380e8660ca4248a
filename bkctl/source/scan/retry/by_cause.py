"""Get around low space, a lost host, a lock or corruption by scanning new store snapshots."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.clients.health.outage import Outage
from bkctl.codec.memcomparable import encode
from bkctl.errors import MissingValueError
from bkctl.keys import KeyRange
from bkctl.mvcc.scan.lock_watch import LockQuery, StoreLockWatch
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import Span, span_of
from bkctl.source.dispatch.retry_gate import RetryGate
from bkctl.source.locks import (
    Again,
    AskCluster,
    Timeout,
    joined,
    pause_for,
    resolve_locks,
    wait_for_locks,
)
from bkctl.source.plan.absent_stores import find_outage
from bkctl.source.plan.open_stores import can_repair
from bkctl.source.results import LOCKED, RangeFailure, RunResult
from bkctl.source.scan.lock_advice import with_advice
from bkctl.source.scan.retry.loop import Remedy, ranges_of
from bkctl.source.scan.retry.new_snapshots import Rescan
from bkctl.source.scan.retry.released_files import NewSnapshots, Renewals
from bkctl.source.scan.retry.some_stores import stores_of
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.source.model.request import SourceRequest
    from bkctl.store.datadir.store_ident import StoreIdent

_CLEANUP_PAUSES = (1, 4, 15, 60, 220)
_RESTART_SECONDS, _PD_POLL_SECONDS = 60.0, 2.0
_STOPPED = (
    "TiKV has stopped on all stores, so the locked ranges are read from the stopped stores; unless "
    "you have stopped it, check the cluster"
)


def remedies_for(rescan: Rescan, *, is_salvaged: bool, renews: bool) -> list[Remedy]:
    """Return the strategies for retrying the failed key ranges of a scan, the most urgent first.

    `is_salvaged` means that the stores are already open in salvage mode, which tolerates corrupt
    files. `renews` adds a retry for snapshots that gave up their files because disk space ran low;
    without it, the caller must start again in that case.
    """
    reading, context = rescan.reading, rescan.context
    if reading.is_part:
        return []  # With --part, all stores repeat the round, which may select other replicas.
    remedies: list[Remedy] = []
    if renews:
        renewals = Renewals(context.notify, has_plain_keys=reading.scope.has_plain_keys)
        remedies.append(NewSnapshots(partial(_rescan_finer, rescan), renewals))
    remedies += (_OtherHosts(rescan), _LockWait(rescan), _CleanupWait(rescan))
    if not is_salvaged and can_repair(reading.request):
        remedies.append(_Repair(rescan))
    return remedies


def _rescan_finer(rescan: Rescan, ranges: list[BackupRange], split_factor: int) -> RunResult:
    reading = rescan.reading
    stores = frozenset(number for each in ranges for number in stores_of(reading.stores, each))
    return replace(rescan, reading=replace(reading, split_factor=split_factor))(ranges, stores)


class _OtherHosts:
    """Reads the ranges of a lost host from the remaining replicas, if they have a quorum."""

    def __init__(self, rescan: Rescan) -> None:
        self._rescan, self._attempts = rescan, len(rescan.reading.stores.sources)

    def treats(self, failure: RangeFailure) -> bool:
        return failure.is_host_lost and self._attempts > 0

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        self._attempts -= 1
        return self._rescan(ranges_of(failed))


class _CleanupWait:
    """Retries the ranges in which a running store lacks values, for up to five minutes.

    After DROP or TRUNCATE, TiKV destroys a range's long values before its write records. A store
    that has not changed since its snapshot is not doing that.
    """

    def __init__(self, rescan: Rescan) -> None:
        self._rescan, self._pauses = rescan, list(_CLEANUP_PAUSES)

    def treats(self, failure: RangeFailure) -> bool:
        is_missing = issubclass(failure.error, MissingValueError)
        return is_missing and bool(self._pauses) and self._source_of(failure).is_live

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        reading, context = self._rescan.reading, self._rescan.context
        timeout = reading.request.wait_locks or Timeout(0)
        pause_for(self._pauses.pop(0), timeout, context.is_cancelled)
        if context.is_cancelled():
            return RunResult(failures=failed, cancelled=True)
        if any(map(self._has_changed, set(map(self._source_of, failed)))):
            context.notify(routine("TiKV may be removing a dropped table; taking a new snapshot"))
            return self._rescan(ranges_of(failed))
        if len(self._pauses) < len(_CLEANUP_PAUSES) - 1:
            self._pauses.clear()
        return RunResult(failures=failed)

    def _source_of(self, failure: RangeFailure) -> OpenStore:
        return self._rescan.reading.stores.sources[failure.backup_range.store_index]

    def _has_changed(self, source: OpenStore) -> bool:
        query = LockQuery(frozenset(), self._rescan.reading.scope.end_ts, False)
        with contextlib.closing(self._rescan.context.executor.watch_locks(source)) as watch:
            return watch.look(query).has_changed


class _Repair:
    """Retries corrupt key ranges after reopening the stores in salvage mode.

    That mode reads damaged keys from other replicas. All later retries use it too.
    """

    def __init__(self, rescan: Rescan) -> None:
        self._rescan = rescan

    def treats(self, failure: RangeFailure) -> bool:
        return failure.needs_other_replica and not self._rescan.reading.request.repairs

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        reading = self._rescan.reading
        self._rescan.reading = replace(reading, request=replace(reading.request, repairs=True))
        return replace(self._rescan(ranges_of(failed)), has_met_damage=True)


class _LockWait:
    """Retries locked ranges as `--resolve-locks` and `--wait-locks` allow.

    These are the locks that the workers could not decide from the snapshots. The first option asks
    the cluster to resolve them, and the second waits for their transactions to end. The time for
    waiting is shared by all ranges. If all stores stop meanwhile, their files decide the locks.
    """

    def __init__(self, rescan: Rescan) -> None:
        self._rescan, self._timeout = rescan, rescan.reading.request.wait_locks
        self._given_up: set[Span] = set()
        self._has_read_stopped = False
        self._outage: Outage | None = None

    def treats(self, failure: RangeFailure) -> bool:
        return failure.kind == LOCKED and span_of(failure.backup_range) not in self._given_up

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        reading, context = self._rescan.reading, self._rescan.context
        request, stores, end_ts = reading.request, reading.stores, reading.scope.end_ts
        watches = [context.executor.watch_locks(source) for source in stores.sources]
        ask = cluster_asker(request, stores.ident, end_ts, context.notify, context.is_cancelled)
        gate = open_gate(watches, request, end_ts, ask, partial(stores_of, stores))
        result = RunResult(failures=failed)
        with contextlib.closing(gate):
            # The stores can stop before the wait or during it.
            for step in (self._read_stopped, partial(self._wait, ask), self._read_stopped):
                if (locked := _locked(result)) and not result.cancelled:
                    others = [each for each in result.failures if each.kind != LOCKED]
                    result = joined(result, step(locked, gate), others)
            if locked := _locked(result):
                is_running = gate.is_any_running(locked)
                result.failures = [
                    with_advice(each, reading, self._outage, is_running=is_running)
                    if each.kind == LOCKED
                    else each
                    for each in result.failures
                ]
        self._given_up.update(span_of(each.backup_range) for each in _locked(result))
        return result

    def _read_stopped(self, locked: list[RangeFailure], gate: RetryGate) -> RunResult:
        """Read the ranges from all stores, if the cluster is now known to be stopped."""
        if self._has_read_stopped or not self._has_cluster_stopped(locked, gate):
            return RunResult(failures=locked, cancelled=self._rescan.context.is_cancelled())
        self._has_read_stopped = True
        self._rescan.context.notify(_STOPPED)
        return self._rescan(ranges_of(locked))

    def _has_cluster_stopped(self, locked: list[RangeFailure], gate: RetryGate) -> bool:
        """Return whether all stores have stopped. PD gets the time to notice that."""
        reading, context = self._rescan.reading, self._rescan.context
        request, timeout = reading.request, self._timeout or Timeout(0)
        was_running = any(source.is_live for source in reading.stores.sources)
        if not (request.resolve_locks or request.resolves_if_stopped):
            return False
        deadline = timeout.clock() + _RESTART_SECONDS
        while not (gate.is_any_running(locked) or context.is_cancelled()):
            if request.cluster is None:
                return was_running
            # Stopped snapshots are of copies, or of stores that stopped too recently for PD.
            is_pd_behind = was_running or request.cluster.has_unnoticed_stop()
            if request.cluster.is_stopped():
                return True
            if not is_pd_behind or timeout.clock() >= deadline:
                break
            pause_for(_PD_POLL_SECONDS, timeout, context.is_cancelled)
        return False

    def _wait(
        self, ask: AskCluster | None, locked: list[RangeFailure], gate: RetryGate
    ) -> RunResult:
        """Retry the ranges when their locks have gone, unless no one can resolve those."""
        timeout, is_cancelled = self._timeout, self._rescan.context.is_cancelled
        is_chosen = timeout is not None and timeout.is_chosen  # The stores may only be restarting.
        if self._has_read_stopped and not (is_chosen or gate.is_any_running(locked)):
            return RunResult(failures=locked)
        self._outage = self._lasting_outage(locked)
        if self._outage is not None:
            return RunResult(failures=locked, cancelled=is_cancelled())
        is_default = timeout is not None and not is_chosen
        if ask and is_default and not (gate.is_any_running(locked) or ask.cluster.answers()):
            self._timeout = None  # Neither a store nor PD runs, so the cluster is asked only once.
        result, self._timeout = retry_locked(
            locked,
            lambda ranges: self._rescan(ranges, gate.stores),
            gate,
            ask,
            self._timeout,
            is_cancelled,
        )
        return result

    def _lasting_outage(self, failed: Sequence[RangeFailure]) -> Outage | None:
        """Return the outage that makes it useless to wait for some of the locks, if there is one.

        Stores get the time for a restart, unless the locked keys can be omitted.
        """
        reading, context = self._rescan.reading, self._rescan.context
        request, timeout = reading.request, self._timeout or Timeout(0)
        if not any(source.is_live for source in reading.stores.sources):
            return None
        if timeout.seconds and (timeout.is_chosen or request.cluster is None):
            return None  # The user has asked to wait.
        keys = [encode(key) for e in failed if e.lock for key in (e.lock.key, e.lock.primary)]
        seconds = 0 if request.skips_damaged else min(timeout.seconds, _RESTART_SECONDS)
        deadline = timeout.clock() + seconds
        while (outage := find_outage(reading)) and any(
            outage.keys.meets(KeyRange(key, key + b"\0")) for key in keys
        ):
            if timeout.clock() >= deadline or context.is_cancelled():
                return outage
            pause_for(seconds / 6, timeout, context.is_cancelled)
        return None


def _locked(result: RunResult) -> list[RangeFailure]:
    return [each for each in result.failures if each.kind == LOCKED]


def retry_locked(
    locked: Sequence[RangeFailure],
    again: Again,
    gate: RetryGate,
    ask: AskCluster | None,
    timeout: Timeout | None,
    is_cancelled: Callable[[], bool],
) -> tuple[RunResult, Timeout | None]:
    """Retry the key ranges that failed on transaction locks, and return (result, time left).

    With `ask`, the running cluster is asked to resolve the locks. With `timeout`, their
    transactions are waited for. `again` scans ranges in new store snapshots, and `gate` decides
    when that is worthwhile.
    """

    def resolved(result: RunResult) -> RunResult:
        if ask is None:
            return result
        return resolve_locks(result, ask, again, is_cancelled, is_due=gate.is_applied)

    result = resolved(RunResult(failures=list(locked)))
    if timeout is None:
        return result, None
    deadline = timeout.clock() + timeout.seconds
    result = wait_for_locks(
        result, timeout, lambda ranges: resolved(again(ranges)), is_cancelled, is_due=gate.is_due
    )
    return result, replace(timeout, seconds=max(0.0, deadline - timeout.clock()))


def cluster_asker(
    request: SourceRequest,
    ident: StoreIdent,
    end_ts: int,
    notify: Notify,
    is_cancelled: Callable[[], bool],
) -> AskCluster | None:
    """Return a function that asks the cluster to resolve locks, or None if that is disabled."""
    if request.cluster is None or not request.resolve_locks:
        return None
    return AskCluster(
        request.cluster, ident.cluster_id, ident.api_version, end_ts, notify, is_cancelled
    )


def open_gate(
    watches: Sequence[StoreLockWatch],
    request: SourceRequest,
    end_ts: int,
    ask: AskCluster | None,
    homes: Callable[[BackupRange], set[int]] = lambda brange: {0},
) -> RetryGate:
    """Return a `RetryGate`, which decides when to retry key ranges that failed on locks.

    `watches` report the released locks of each store, and are closed with the gate. `homes` returns
    the indexes of the stores from which a range was read.
    """
    return RetryGate(
        watches,
        LockQuery(frozenset(), end_ts, request.resolve_locks),
        (request.wait_locks or Timeout(0)).clock,
        ask=ask,
        bypassed=() if ask is None else ask.cluster.bypassed_at(end_ts),
        homes=homes,
        has_cluster_stopped=None if ask is None else ask.cluster.is_stopped,
    )
