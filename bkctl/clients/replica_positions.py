"""Ask stores for the Raft positions of their replicas, as `tikv-ctl raft region` does.

`Debug.RegionInfo` makes three point reads. It does not pass through Raft, so it sends no Raft
message and wakes no hibernated Region. Source: `region_info` in TiKV's src/server/debug.rs.

During a manual compaction, a store answers no such request. Its replicas are then proved by the
other voters, or read with its Raft log.

Never use follower reads for this purpose: a lost one can crash TiKV (tikv#20000).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from bkctl.clients.pd import PdClient, describe_rpc_error
from bkctl.codec.proto import debug_service_pb2, raft_serverpb_pb2
from bkctl.errors import CancelledError, ClusterError
from bkctl.process import progress

if TYPE_CHECKING:
    from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub

_IN_FLIGHT = 32
_MOST_THREADS = 16
_ANSWER_SECONDS = 5.0
# A store that needs longer on average is too busy to be asked further.
_SECONDS_PER_REPLICA = 0.05


class ReplicaPosition(Struct, frozen=True, gc=False):
    """A store's records of one replica; `last_index` is at least `applied`.

    `is_normal` is false while the replica is merging or applying a Raft snapshot.
    """

    peer_id: int
    version: int
    conf_ver: int
    applied: int
    last_index: int
    is_normal: bool


Positions = dict[int, dict[int, ReplicaPosition]]
"""Positions by store ID, and then by Region ID."""


class PositionReader:
    """Reads replica positions from the TiKV `stores` of a cluster.

    A store that fails once is not asked again; `silent` has the reason by store ID.
    """

    def __init__(self, pd: PdClient, is_cancelled: Callable[[], bool]) -> None:
        self._pd, self._is_cancelled = pd, is_cancelled
        self._stubs: dict[int, DebugStub] = {}
        self.stores = {each.id: each for each in pd.stores() if not each.is_tiflash}
        self.silent: dict[int, str] = {}

    def read(self, wanted: Mapping[int, Sequence[int]]) -> Positions:
        """Return the positions of the replicas that exist; `wanted` has Region IDs by store ID."""
        with self._pd.threads(_MOST_THREADS, "positions") as threads:
            asked = {
                store_id: threads.submit(self._read_store, store_id, region_ids)
                for store_id, region_ids in wanted.items()
                if region_ids and store_id in self.stores and store_id not in self.silent
            }
            return {store_id: each.result() for store_id, each in asked.items()}

    def _read_store(self, store_id: int, region_ids: Sequence[int]) -> dict[int, ReplicaPosition]:
        import grpc

        found: dict[int, ReplicaPosition] = {}
        try:
            for region_id, call in self._calls(self._stub(store_id), region_ids):
                progress.made()
                if call.code() == grpc.StatusCode.NOT_FOUND:
                    continue
                if (position := parse_position(call.result(), store_id)) is not None:
                    found[region_id] = position
        except (grpc.RpcError, ClusterError) as e:
            self.silent[store_id] = describe_rpc_error(e)
        return found

    def _stub(self, store_id: int) -> DebugStub:
        """Connect to a store. Its identity is checked, so that no voter can be counted twice."""
        from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub

        if store_id not in self._stubs:
            stub = DebugStub(self._pd.channel_to(self.stores[store_id]))
            store = stub.GetStoreInfo(debug_service_pb2.GetStoreInfoRequest(), _ANSWER_SECONDS)
            cluster = stub.GetClusterInfo(
                debug_service_pb2.GetClusterInfoRequest(), _ANSWER_SECONDS
            )
            if (cluster.cluster_id, store.store_id) != (self._pd.cluster_id, store_id):
                raise ClusterError(
                    f"store {store.store_id} of cluster {cluster.cluster_id} answers at its address"
                )
            self._stubs[store_id] = stub
        return self._stubs[store_id]

    def _calls(self, stub: DebugStub, region_ids: Sequence[int]) -> Iterator[tuple[int, Any]]:
        """Send one request per Region, a few ahead of the caller, and yield each with its ID."""
        calls: deque[tuple[int, Any]] = deque()
        until = time.monotonic() + _ANSWER_SECONDS
        for region_id in region_ids:
            if self._is_cancelled() or self._pd.is_ending:
                raise CancelledError(0)
            if time.monotonic() > (until := until + _SECONDS_PER_REPLICA):
                raise ClusterError("the store answers too slowly")
            request = debug_service_pb2.RegionInfoRequest(region_id=region_id)
            calls.append((region_id, stub.RegionInfo.future(request, _ANSWER_SECONDS)))
            if len(calls) == _IN_FLIGHT:
                yield calls.popleft()
        yield from calls


def parse_position(
    answer: debug_service_pb2.RegionInfoResponse, store_id: int
) -> ReplicaPosition | None:
    """Return a replica's position, or None if it was removed or is not initialized yet."""
    state, region = answer.region_local_state.state, answer.region_local_state.region
    peer_id = next((each.id for each in region.peers if each.store_id == store_id), 0)
    has_log = answer.HasField("raft_local_state") and answer.HasField("raft_apply_state")
    if not (peer_id and has_log) or state == raft_serverpb_pb2.Tombstone:
        return None
    epoch, applied = region.region_epoch, answer.raft_apply_state.applied_index
    last_index = max(answer.raft_local_state.last_index, applied)
    is_normal = state == raft_serverpb_pb2.Normal
    return ReplicaPosition(peer_id, epoch.version, epoch.conf_ver, applied, last_index, is_normal)
