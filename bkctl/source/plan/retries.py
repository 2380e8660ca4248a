"""Read key ranges again from new store snapshots, after a lost host, corruption or a lock."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.cluster.stores import Stores
from bkctl.errors import CorruptionError
from bkctl.mvcc.scan.lock_watch import LockQuery, Watch
from bkctl.regions.check import NOT_LEADER
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.source.dispatch.executor import ExcludesStores
from bkctl.source.dispatch.lock_retry import LOCKED, Again, Timeout, joined, wait_for_locks
from bkctl.source.dispatch.resolve_locks import AskCluster, resolve_locks
from bkctl.source.dispatch.retry_gate import RetryGate
from bkctl.source.model.range_progress import span_of
from bkctl.source.plan.some_stores import stores_of

if TYPE_CHECKING:
    from bkctl.source.dispatch.dispatcher import RunResult
    from bkctl.source.model.context import RunContext
    from bkctl.source.model.request import BackupRequest
    from bkctl.store.datadir.store_ident import StoreIdent


def retry_on_other_hosts(
    result: RunResult, again: Again, context: RunContext, attempts: int
) -> RunResult:
    """Back up the ranges of hosts that were lost during the run from the remaining replicas.

    Return `result` updated. A range stays failed if the remaining stores have no quorum for it.
    """
    is_of_lost_host = context.executor.is_lost_host_failure
    for _ in range(attempts):
        ranges = [each.backup_range for each in result.failures if is_of_lost_host(each.message)]
        if not ranges or result.cancelled:
            break
        others = [each for each in result.failures if not is_of_lost_host(each.message)]
        result = joined(result, again(sorted(ranges, key=span_of)), others)
    return result


def retry_corrupt_ranges(result: RunResult, again: Again) -> RunResult:
    """Pass the ranges that failed on corruption to `again`, and return `result` updated."""
    failed = [each for each in result.failures if each.kind == CorruptionError.kind]
    if not failed or result.cancelled:
        return result
    others = [each for each in result.failures if each.kind != CorruptionError.kind]
    return joined(
        result, again(sorted((each.backup_range for each in failed), key=span_of)), others
    )


def retry_without_corrupt_stores(
    result: RunResult, stores: Stores, again: Again, context: RunContext
) -> RunResult:
    """Read the ranges that failed on corruption in a remote store from the other stores.

    Return `result` updated. A range stays failed if the other stores have no quorum for it.
    """
    executor, first = context.executor, list(result.failures)
    if not isinstance(executor, ExcludesStores) or len(stores.sources) == 1:
        return result
    for view, source in enumerate(stores.sources):
        failed = [e for e in first if (e.kind, e.backup_range.view) == (CorruptionError.kind, view)]
        if not failed or result.cancelled:
            continue
        with executor.without_store(source):
            retried = again(sorted((each.backup_range for each in failed), key=span_of))
        retried.failures = [
            replace(each, kind=CorruptionError.kind, message=f"{failed[0].message}; {each.message}")
            if each.kind == NOT_LEADER
            else each
            for each in retried.failures
        ]
        retried.repairs += (
            f"{each.message}; the range was read again without this store" for each in failed
        )
        result = joined(result, retried, [each for each in result.failures if each not in failed])
    return result


def retry_on_other_replicas(
    result: RunResult, current: Sequence[KeySet], again: Again
) -> RunResult:
    """Read the ranges that failed on corruption from each other store that is as current.

    This gets around invalid records, which checking the files does not reveal. `current` has, by
    store index, the keys for which the store is current. Return `result` updated.
    """
    for view, keys in enumerate(current):
        failed, others = [], []
        for each in result.failures:
            brange = each.backup_range
            is_here = keys.has(KeyRange(brange.raw_start_key, brange.raw_end_key))
            if each.kind == CorruptionError.kind and is_here and brange.view != view:
                failed.append(each)
            else:
                others.append(each)
        if failed and not result.cancelled:
            ranges = sorted((replace(each.backup_range, view=view) for each in failed), key=span_of)
            result = joined(result, again(ranges), others)
            result.repairs += (
                f"{each.message}; the range was read again from another replica" for each in failed
            )
    return result


def retry_locked_ranges(
    result: RunResult,
    request: BackupRequest,
    stores: Stores,
    end_ts: int,
    again: Callable[[list[BackupRange], frozenset[int]], RunResult],
    context: RunContext,
) -> RunResult:
    """Retry the key ranges that failed on transaction locks, and return `result` updated.

    `--resolve-locks` asks the cluster to resolve the locks first, and `--wait-locks` waits for
    their transactions to end. `again` backs up key ranges from new snapshots, and gets the indexes
    of the `stores` that it needs for that.
    """
    if not any(failure.kind == LOCKED for failure in result.failures):
        return result
    watches = [context.executor.watch_locks(source) for source in stores.sources]
    ask = cluster_asker(request, stores.ident, end_ts, context.notify, context.is_cancelled)
    gate = open_gate(watches, request, end_ts, ask, partial(stores_of, stores))

    def retried(ranges: list[BackupRange]) -> RunResult:
        return again(ranges, gate.stores)

    def resolved(result: RunResult) -> RunResult:
        if ask is None:
            return result
        return resolve_locks(result, ask, retried, context.is_cancelled, is_due=gate.is_applied)

    with contextlib.closing(gate):
        result = resolved(result)
        if request.wait_locks is None:
            return result
        return wait_for_locks(
            result,
            request.wait_locks,
            lambda ranges: resolved(retried(ranges)),
            context.is_cancelled,
            is_due=gate.is_due,
        )


def cluster_asker(
    request: BackupRequest,
    ident: StoreIdent,
    end_ts: int,
    notify: Callable[[str], None],
    is_cancelled: Callable[[], bool],
) -> AskCluster | None:
    """Return a function that has the cluster resolve locks, or None if the request rules it out."""
    if request.cluster is None or not request.resolve_locks:
        return None
    return AskCluster(
        request.cluster, ident.cluster_id, ident.api_version, end_ts, notify, is_cancelled
    )


def open_gate(
    watches: Sequence[Watch],
    request: BackupRequest,
    end_ts: int,
    ask: AskCluster | None,
    homes: Callable[[BackupRange], set[int]] = lambda brange: {0},
) -> RetryGate:
    """Return the gate for one wait for locks, which takes over `watches`."""
    return RetryGate(
        watches,
        LockQuery(frozenset(), end_ts, request.resolve_locks),
        (request.wait_locks or Timeout(0)).clock,
        ask=ask,
        bypassed=() if ask is None else ask.cluster.bypassed_at(end_ts),
        homes=homes,
        has_cluster_stopped=None if ask is None else ask.cluster.is_stopped,
    )
