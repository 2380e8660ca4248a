"""Choose or check the end timestamp at which running stores have only whole transactions.

The stores' snapshots are taken one after another, and their replicas can lag. A transaction that
commits meanwhile can therefore be in one snapshot and not in another. The end timestamp excludes
it if PD has settled that timestamp, or if it is `IN_FLIGHT` before the first snapshot.

No limit applies to stopped stores, to RawKV, which has no transactions, or to one running store
that has the only voter of each of its Regions, because that is a single snapshot. Nor does it apply
if the running stores have lost every quorum. Nothing commits then, and no later backup would save
the last writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, compose, format_ts, physical_ms
from bkctl.errors import UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope


def latest_consistent_ts(request: SourceRequest, started_at: float) -> int:
    """Return the latest end timestamp for running stores, if snapshots begin at `started_at`."""
    if request.scope.is_raw:
        return MAX_TS
    settled = None if request.cluster is None else request.cluster.settled
    return compose(int(started_at * 1000)) - IN_FLIGHT if settled is None else settled.ts


def limit_of(request: SourceRequest, stores: Stores, started_at: float) -> int:
    """Return the latest end timestamp for the snapshots `stores`, which began at `started_at`."""
    running = [source for source in stores.sources if source.is_live]
    replicas = (each for source in running for each in source.replica_statuses if each.has_data)
    if len(running) <= 1 and all(len(each.voters) <= 1 for each in replicas):
        return MAX_TS
    return MAX_TS if _has_halted(stores) else latest_consistent_ts(request, started_at)


def _has_halted(stores: Stores) -> bool:
    """Return whether the stopped stores leave no Region of the running ones a quorum.

    They may be copies of stores that still run, so their logs must have all that is committed.
    """
    stopped = {each.ident.store_id: each for each in stores.sources if not each.is_live}
    running = [source for source in stores.sources if source.is_live]
    if not (stopped and all(source.replica_statuses for source in running)):
        return False
    committed: dict[int, int] = {}
    for each in (e for source in running for e in source.replica_statuses if e.has_data):
        if 2 * sum(voter not in stopped for voter in each.voters) > len(each.voters):
            return False
        committed[each.region_id] = max(committed.get(each.region_id, 0), each.applied, each.commit)
    for each in (e for source in stopped.values() for e in source.replica_statuses):
        if max(each.last_index, each.applied_to) >= committed.get(each.region_id, 0):
            committed.pop(each.region_id, None)
    return not committed


def ending_by(scope: Scope, limit: int, notify: Notify, *, may_move: bool) -> Scope:
    """Return `scope` with an end of at most `limit`; raise UsageError if that is not allowed."""
    if scope.end_ts <= limit:
        return scope
    if not may_move:
        raise too_recent_error(scope.end_ts, limit)
    if scope.start_ts > limit:
        raise too_recent_error(scope.start_ts, limit)
    notify(
        routine(
            f"the stores are running, so without PD they are read as of {format_ts(limit)}, "
            f"{physical_ms(IN_FLIGHT) // 1000} s ago"
        )
    )
    return replace(scope, end_ts=limit)


def too_recent_error(ts: int, limit: int) -> UsageError:
    """Return the error for a requested time `ts` that is after `limit`."""
    return UsageError(
        f"cannot read running stores as of {format_ts(ts)}: a transaction that commits after "
        f"{format_ts(limit)} may be incomplete in them. Specify an earlier time, such as -5m, or "
        "specify --pd and omit --end-ts (--at for export)"
    )
