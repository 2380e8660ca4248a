"""Choose or check the end timestamp at which running stores have only whole transactions.

The stores' snapshots are taken one after another, and their replicas can lag. A transaction that
commits meanwhile can therefore be in one snapshot and not in another. The end timestamp excludes
it if PD has settled that timestamp, or if it is `IN_FLIGHT` before the first snapshot.

No limit applies to stopped stores, to RawKV, which has no transactions, or to one running store
that has the only voter of each of its Regions, because that is a single snapshot.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, compose, format_ts, physical_ms
from bkctl.errors import UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.process.events import Routine

if TYPE_CHECKING:
    from collections.abc import Callable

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
    return latest_consistent_ts(request, started_at)


def ending_by(scope: Scope, limit: int, notify: Callable[[str], None], *, may_move: bool) -> Scope:
    """Return `scope` with an end of at most `limit`; raise UsageError if that is not allowed."""
    if scope.end_ts <= limit:
        return scope
    if not may_move:
        raise too_recent_error(scope.end_ts, limit)
    if scope.start_ts > limit:
        raise too_recent_error(scope.start_ts, limit)
    notify(
        Routine(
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
