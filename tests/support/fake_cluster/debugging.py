"""The fake debug service, which answers from a store's own Raft records."""

import grpc

from bkctl.codec.proto import debug_service_pb2
from bkctl.codec.proto.debug_service_pb2_grpc import DebugServicer
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.state import apply_key, state_key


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
