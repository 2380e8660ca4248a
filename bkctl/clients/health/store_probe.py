"""Find out which store answers at an address, and which replicas it has.

TiKV's debug service has one thread, which `tikv-ctl compact` can hold for hours. So this module can
do without it: it sends a read with an outdated Raft term, which a store rejects before it reads
anything or sends a Raft message. The error names the first check that fails:

    store_not_match    it is another store
    region_not_found   the store has no replica
    another error      the replica has another peer ID, or is not initialized
    stale_command      the replica is there

Source: `validate_request` and `pre_propose_raft_command` in TiKV's components/raftstore, and
`scan_lock` in src/storage/mod.rs, which accepts every API version.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING

from bkctl.clients.connections import routes
from bkctl.codec.proto import debug_service_pb2, errorpb_pb2, kvrpcpb_pb2, metapb_pb2
from bkctl.regions.region import Region

if TYPE_CHECKING:
    import grpc

    from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub

_ANSWER_SECONDS = 5.0
# Some of the replicas that PD lists may be new, or may just have been removed.
_MOST_REPLICAS = 16
# An initialized replica's term is at least 5, and it accepts only that term and the one before.
_OUTDATED_TERM = 1


def probe(
    tikv: TikvStub, store_id: int, region_id: int, peer_id: int, seconds: float
) -> errorpb_pb2.Error:
    """Return a store's error for an outdated read, which is `stale_command` if it has the peer."""
    context = kvrpcpb_pb2.Context(
        region_id=region_id,
        peer=metapb_pb2.Peer(id=peer_id, store_id=store_id),
        term=_OUTDATED_TERM,
        request_source="external_bkctl",
    )
    request = kvrpcpb_pb2.ScanLockRequest(context=context, end_key=b"\0", limit=1)
    return tikv.KvScanLock(request, timeout=seconds).region_error


def other_store(
    channel: grpc.Channel, route: str, cluster_id: int, store_id: int, regions: Iterable[Region]
) -> str | None:
    """Describe the other store at `route`. Return "" if it is `store_id`, and None if unknown.

    `regions` are the cluster's, and are read only if the debug service does not answer in time.
    """
    import grpc

    found = routes.identity_at(route, cluster_id, store_id)
    try:
        if found.other is None and not found.is_debug_busy:
            found.other = _ask_for_ids(channel, cluster_id, store_id)
            found.is_debug_busy = found.other is None
        if found.other is None:
            found.other = _compare_replicas(channel, store_id, regions)
    except grpc.RpcError:
        return None
    return found.other


def _ask_for_ids(channel: grpc.Channel, cluster_id: int, store_id: int) -> str | None:
    import grpc

    from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub

    stub = DebugStub(channel)
    try:
        store = stub.GetStoreInfo(debug_service_pb2.GetStoreInfoRequest(), _ANSWER_SECONDS)
        owner = stub.GetClusterInfo(debug_service_pb2.GetClusterInfoRequest(), _ANSWER_SECONDS)
    except grpc.RpcError as e:
        if isinstance(e, grpc.Call) and e.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
            return None
        raise
    if (store.store_id, owner.cluster_id) == (store_id, cluster_id):
        return ""
    return f"store {store.store_id} of cluster {owner.cluster_id} answers there"


def _compare_replicas(
    channel: grpc.Channel, store_id: int, regions: Iterable[Region]
) -> str | None:
    """Recognize a store by its ID and by a replica, since other clusters have that ID too."""
    from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub

    tikv = TikvStub(channel)
    error = probe(tikv, store_id, 0, 0, _ANSWER_SECONDS)
    if error.HasField("store_not_match"):
        return f"store {error.store_not_match.actual_store_id} answers there"
    if not error.HasField("region_not_found"):
        return None
    own = ((each.id, peer.id) for each in regions if (peer := each.peer_on(store_id)))
    replicas = list(islice(own, _MOST_REPLICAS))
    is_own = not replicas or any(
        probe(tikv, store_id, region_id, peer_id, _ANSWER_SECONDS).HasField("stale_command")
        for region_id, peer_id in replicas
    )
    return "" if is_own else None
