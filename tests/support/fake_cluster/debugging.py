"""The fake debug service, which answers from a store's own Raft records, on one thread."""

import threading
from functools import partial

import grpc

from bkctl.codec.proto import debug_service_pb2
from bkctl.codec.proto.debug_service_pb2_grpc import DebugServicer
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.state import apply_key, state_key


class DebugThread:
    """Runs the requests to a debug `service` one at a time, as TiKV does.

    While `queue` is a list, a compaction holds the thread. Each request then times out at once, and
    its name is added to the list, because TiKV would keep it.
    """

    def __init__(self, service):
        self._service, self._lock = service, threading.Lock()
        self.queue = None

    def __getattr__(self, method):
        return partial(self._run, method)

    def _run(self, method, request, context):
        if (queue := self.queue) is not None:
            queue.append(method)
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        with self._lock:
            return getattr(self._service, method)(request, context)


class DebugService(DebugServicer):
    def __init__(self, state, store):
        self._state, self._store = state, store

    def GetStoreInfo(self, request, context):
        return debug_service_pb2.GetStoreInfoResponse(store_id=self._store.id)

    def GetClusterInfo(self, request, context):
        return debug_service_pb2.GetClusterInfoResponse(cluster_id=CLUSTER_ID)

    def GetMetrics(self, request, context):
        return debug_service_pb2.GetMetricsResponse(prometheus="tikv_server_cpu_cores_quota 2\n")

    def RegionInfo(self, request, context):
        region_id, data = request.region_id, self._store.data
        with self._state.lock:
            self._state.asked_regions.append(region_id)
            if Fault.CUT in self._state.faults.draw("RegionInfo", self._store.id):
                context.abort(grpc.StatusCode.UNAVAILABLE, "the connection was reset")
            if (record := data.get("raft", state_key(region_id))) is None:
                context.abort(grpc.StatusCode.NOT_FOUND, f"info for region {region_id}")
            answer = debug_service_pb2.RegionInfoResponse()
            answer.region_local_state.ParseFromString(record)
            answer.raft_apply_state.ParseFromString(data.get("raft", apply_key(region_id)))
        answer.raft_local_state.last_index = answer.raft_apply_state.applied_index
        return answer
