"""The fake PD's etcd: its keys, and leases that expire by the cluster's clock."""

from __future__ import annotations

import grpc

from bkctl.codec.proto.etcd_pb2 import KeyValue, LeaseResponse, RangeResponse
from bkctl.codec.proto.etcd_pb2_grpc import KVServicer, LeaseServicer
from tests.support.fake_cluster.state import LOGICAL_BITS, State


class KeyService(KVServicer):
    """Serves the keys on all PDs."""

    def __init__(self, placement) -> None:
        self._placement = placement

    def Range(self, request, context):
        found = [
            KeyValue(key=key, value=value)
            for key, value in sorted(self._placement.etcd.items())
            if request.key <= key < request.range_end
        ]
        limit = request.limit or len(found)
        return RangeResponse(kvs=found[:limit], more=len(found) > limit)


class LeaseService(LeaseServicer):
    """Serves the leases on all PDs."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._granted: dict[int, int] = {}
        self._ends: dict[int, float] = {}

    def _now(self) -> float:
        return (self._state.now() >> LOGICAL_BITS) / 1000

    def _is_live(self, lease: int) -> bool:
        return self._ends.get(lease, 0) > self._now()

    def _extend(self, lease: int) -> LeaseResponse:
        seconds = self._granted[lease]
        self._ends[lease] = self._now() + seconds
        return LeaseResponse(ID=lease, TTL=seconds)

    def LeaseGrant(self, request, context):
        lease = request.ID or len(self._granted) + 1
        if self._is_live(lease):
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: lease already exists")
        self._granted[lease] = request.TTL
        return self._extend(lease)

    def LeaseKeepAlive(self, request_iterator, context):
        for each in request_iterator:
            yield self._extend(each.ID) if self._is_live(each.ID) else LeaseResponse(ID=each.ID)

    def LeaseTimeToLive(self, request, context):
        left = self._ends[request.ID] - self._now() if self._is_live(request.ID) else -1
        return LeaseResponse(ID=request.ID, TTL=int(left))

    def LeaseRevoke(self, request, context):
        if not self._is_live(request.ID):
            context.abort(grpc.StatusCode.NOT_FOUND, "etcdserver: requested lease not found")
        del self._ends[request.ID]
        return LeaseResponse()
