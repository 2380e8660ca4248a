"""Read the cluster's real GC safe point after each store snapshot.

A service GC safe point is only a request: TiDB honours it, but other applications, such as JuiceFS,
advance the safe point without looking at it. TiKV learns the safe point from PD, so a snapshot has
all versions after the value that PD reports afterwards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.errors import ClusterError, UsageError
from bkctl.source.locks import WITHOUT_PD
from bkctl.source.plan.tidb_safe_point import stored_safe_point

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.model.request import SourceRequest


def record_safe_point(request: SourceRequest, stores: Stores) -> None:
    """Set `pd_safe_point` of the new snapshots `stores`, if GC can have changed them.

    Raise ClusterError if the service GC safe point was lost or PD has stopped answering, and
    TiDB's own record of the safe point cannot take its place.
    """
    cluster, hold = request.cluster, request.gc_hold
    is_stopped = not any(each.is_live for each in stores.sources)
    try:
        if hold is not None:
            hold.confirm()
    except ClusterError as e:
        if not is_stopped:
            raise
        # PD can have stopped with the stores. TiDB records a safe point before GC removes anything.
        stores.pd_safe_point = stored_safe_point(stores)
        if stores.pd_safe_point is None:
            raise ClusterError(f"{e}", remedy=WITHOUT_PD) from None
        return
    if cluster is None or request.scope.of_version(stores.ident.api_version).has_plain_keys:
        return
    cluster.seen_running.update(each.ident.store_id for each in stores.sources if each.is_live)
    if not cluster.seen_running:
        return
    from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point

    try:
        stores.pd_safe_point = fetch_gc_safe_point(cluster.pd, cluster.tls, advice="")
    except UsageError as e:
        stores.pd_safe_point = None if request.scope.is_raw else stored_safe_point(stores)
        if stores.pd_safe_point is None and (hold is not None or cluster.settled is not None):
            raise ClusterError(
                f"cannot check that GC has kept the versions in the store snapshot: {e}"
                + f"; {WITHOUT_PD}" * is_stopped
            ) from None
