"""Read key ranges again from new store snapshots, after a lost host or a transaction lock."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.backup.dispatch.lock_retry import Again, joined, wait_for_locks
from bkctl.backup.dispatch.resolve_locks import AskCluster, resolve_locks
from bkctl.backup.model.range_progress import span_of

if TYPE_CHECKING:
    from bkctl.backup.dispatch.dispatcher import RunResult
    from bkctl.backup.model.context import RunContext
    from bkctl.backup.model.request import BackupRequest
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


def retry_locked_ranges(
    result: RunResult,
    request: BackupRequest,
    ident: StoreIdent,
    end_ts: int,
    again: Again,
    context: RunContext,
) -> RunResult:
    """Retry the key ranges that failed on transaction locks, and return `result` updated.

    `--resolve-locks` asks the cluster to resolve the locks first, and `--wait-locks` waits for
    their transactions to end. `again` backs up key ranges from a new store snapshot.
    """

    def resolved(result: RunResult) -> RunResult:
        if request.cluster is None or not request.resolve_locks:
            return result
        ask = AskCluster(
            request.cluster,
            ident.cluster_id,
            ident.api_version,
            end_ts,
            notify=context.notify,
            is_cancelled=context.is_cancelled,
        )
        return resolve_locks(result, ask, again, context.is_cancelled)

    result = resolved(result)
    if request.wait_locks is None:
        return result
    return wait_for_locks(
        result, request.wait_locks, lambda ranges: resolved(again(ranges)), context.is_cancelled
    )
