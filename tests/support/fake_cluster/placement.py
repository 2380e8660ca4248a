"""The fake PD's state and gRPC service. Its HTTP API is in `web`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import grpc

from bkctl.codec.proto import metapb_pb2, pdpb_pb2
from bkctl.codec.proto.pdpb_pb2_grpc import PDServicer
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.regions import Region, Regions
from tests.support.fake_cluster.state import LOGICAL_BITS, State, Store

CLUSTER_ID = 7017629392171242369
SCHEDULERS = (
    "balance-hot-region-scheduler",
    "balance-leader-scheduler",
    "balance-region-scheduler",
)


@dataclass(slots=True)
class Placement:
    """PD's state, apart from the Regions.

    `schedulers` lists the running schedulers; a newly started PD has none. `paused` maps a
    scheduler to its pause in seconds, and `changed` has the settings with a TTL. `members` are the
    addresses of all PD servers, and `leader` is an index into them. `rules` are Region label rules,
    and `rule_groups` are placement rules. POST requests to `failing_paths` get status 500.
    `forwarded` counts the timestamps that a follower has fetched from the leader.
    """

    members: list[str] = field(default_factory=list)
    leader: int = 0
    forwarded: int = 0
    safe_point: int = 0
    service_safe_points: dict[str, tuple[int, int]] = field(default_factory=dict)
    schedulers: tuple[str, ...] = SCHEDULERS
    paused: dict[str, int] = field(default_factory=dict)
    settings: dict[str, object] = field(
        default_factory=lambda: {
            "max-merge-region-keys": 540000,
            "max-merge-region-size": 54,
            "leader-schedule-limit": 4,
            "region-schedule-limit": 2048,
            "max-snapshot-count": 64,
            "enable-location-replacement": "true",
            "max-pending-peer-count": 64,
        }
    )
    changed: dict[str, object] = field(default_factory=dict)
    rules: dict[str, object] = field(default_factory=dict)
    etcd: dict[bytes, bytes] = field(default_factory=dict)
    scattered: list[int] = field(default_factory=list)
    scheme: str = "http"
    store_labels: dict[int, dict[str, str]] = field(default_factory=dict)
    placement_rules_enabled: bool = True
    rule_groups: dict[str, Any] = field(default_factory=lambda: {"pd": {"group_id": "pd"}})
    resource_groups: dict[str, Any] = field(default_factory=dict)
    keyspaces: dict[int, str] = field(default_factory=lambda: {0: "DEFAULT"})
    failing_paths: set[str] = field(default_factory=set)

    def labels_of_store(self, store: Store) -> dict[str, str]:
        """Return the labels that a store has registered."""
        engine = {"engine": "tiflash"} if store.is_tiflash else {}
        return engine | self.store_labels.get(store.id, {})

    @property
    def is_normal(self) -> bool:
        """Whether there are no paused schedulers, temporary settings or Region label rules."""
        return not self.paused and not self.changed and not self.rules


class PlacementService(PDServicer):
    """The gRPC service of the PD server with the index `place` in `Placement.members`."""

    def __init__(self, state: State, placement: Placement, place: int) -> None:
        self._state = state
        self._placement = placement
        self._place = place
        self._header = pdpb_pb2.ResponseHeader(cluster_id=CLUSTER_ID)

    def GetMembers(
        self, request: pdpb_pb2.GetMembersRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.GetMembersResponse:
        scheme = self._placement.scheme
        members = [
            pdpb_pb2.Member(
                name=f"pd-{at}",
                member_id=at + 1,
                client_urls=[f"{scheme}://{address}"],
            )
            for at, address in enumerate(self._placement.members)
        ]
        return pdpb_pb2.GetMembersResponse(
            header=self._header, members=members, leader=members[self._placement.leader]
        )

    def Tso(
        self, request_iterator: Iterator[pdpb_pb2.TsoRequest], context: grpc.ServicerContext
    ) -> Iterator[pdpb_pb2.TsoResponse]:
        for request in request_iterator:
            self._check("Tso", request.header, context)
            ts = self._state.now(max(1, request.count))
            stamp = pdpb_pb2.Timestamp(
                physical=ts >> LOGICAL_BITS, logical=ts & ((1 << LOGICAL_BITS) - 1)
            )
            if self._serving_place(context) != self._place:
                self._placement.forwarded += 1
            yield pdpb_pb2.TsoResponse(header=self._header, count=request.count, timestamp=stamp)

    def GetAllStores(
        self, request: pdpb_pb2.GetAllStoresRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.GetAllStoresResponse:
        self._check("GetAllStores", request.header, context)
        stores = [
            metapb_pb2.Store(
                id=store.id,
                address=store.address,
                peer_address=store.peer_address,
                version=self._state.version,
                labels=[
                    metapb_pb2.StoreLabel(key=key, value=value)
                    for key, value in self._placement.labels_of_store(store).items()
                ],
            )
            for store in self._state.stores.values()
        ]
        return pdpb_pb2.GetAllStoresResponse(header=self._header, stores=stores)

    def GetRegion(
        self, request: pdpb_pb2.GetRegionRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.GetRegionResponse:
        known = self._regions("GetRegion", request.header, context)
        with self._state.lock:
            region = known.at(request.region_key)
        return pdpb_pb2.GetRegionResponse(
            header=self._header, region=region.message(), leader=region.leader.message()
        )

    def ScanRegions(
        self, request: pdpb_pb2.ScanRegionsRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.ScanRegionsResponse:
        known = self._regions("ScanRegions", request.header, context)
        with self._state.lock:
            found = known.scan(request.start_key, request.end_key, request.limit)
        regions = [
            pdpb_pb2.Region(region=region.message(), leader=region.leader.message())
            for region in found
        ]
        return pdpb_pb2.ScanRegionsResponse(header=self._header, regions=regions)

    def SplitRegions(
        self, request: pdpb_pb2.SplitRegionsRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.SplitRegionsResponse:
        self._check("SplitRegions", request.header, context)
        made = []
        with self._state.lock:
            for key in sorted(set(request.split_keys)):
                region = self._state.regions.at(key)
                if key > region.start:
                    made.append(self._state.split(region, key).id)
        return pdpb_pb2.SplitRegionsResponse(
            header=self._header, finished_percentage=100, regions_id=made
        )

    def ScatterRegion(
        self, request: pdpb_pb2.ScatterRegionRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.ScatterRegionResponse:
        if self._place != self._placement.leader:  # Since 8.3, this precedes the forwarding.
            error = pdpb_pb2.Error(
                type=pdpb_pb2.NOT_BOOTSTRAPPED, message="cluster is not bootstrapped"
            )
            header = pdpb_pb2.ResponseHeader(cluster_id=CLUSTER_ID, error=error)
            return pdpb_pb2.ScatterRegionResponse(header=header)
        self._check("ScatterRegion", request.header, context)
        failed = []
        with self._state.lock:
            for region_id in request.regions_id:
                region = self._state.regions.find(region_id)
                if region is None:
                    failed.append(region_id)
                    continue
                self._placement.scattered.append(region_id)
                self._scatter(region)
        percentage = (
            100 * (len(request.regions_id) - len(failed)) // max(1, len(request.regions_id))
        )
        return pdpb_pb2.ScatterRegionResponse(
            header=self._header, finished_percentage=percentage, failed_regions_id=failed
        )

    def GetOperator(
        self, request: pdpb_pb2.GetOperatorRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.GetOperatorResponse:
        self._check("GetOperator", request.header, context)
        if request.region_id not in self._placement.scattered:
            error = pdpb_pb2.Error(type=pdpb_pb2.ErrorType.REGION_NOT_FOUND, message="Not Found")
            header = pdpb_pb2.ResponseHeader(cluster_id=CLUSTER_ID, error=error)
            return pdpb_pb2.GetOperatorResponse(header=header)
        return pdpb_pb2.GetOperatorResponse(
            header=self._header,
            region_id=request.region_id,
            desc=b"scatter-region",
            status=pdpb_pb2.OperatorStatus.SUCCESS,
        )

    def GetGCSafePoint(
        self, request: pdpb_pb2.GetGCSafePointRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.GetGCSafePointResponse:
        self._check("GetGCSafePoint", request.header, context)
        safe_point = self._placement.safe_point
        return pdpb_pb2.GetGCSafePointResponse(header=self._header, safe_point=safe_point)

    def UpdateServiceGCSafePoint(
        self, request: pdpb_pb2.UpdateServiceGCSafePointRequest, context: grpc.ServicerContext
    ) -> pdpb_pb2.UpdateServiceGCSafePointResponse:
        self._check("UpdateServiceGCSafePoint", request.header, context)
        service = request.service_id.decode()
        with self._state.lock:
            held = self._placement.service_safe_points
            lowest = min([self._placement.safe_point, *(point for point, _ttl in held.values())])
            if request.TTL <= 0:
                held.pop(service, None)
            elif request.safe_point >= lowest:
                held[service] = (request.safe_point, request.TTL)
            floor = [(self._placement.safe_point, "gc_worker", 1 << 62)]
            floor += [(point, name, ttl) for name, (point, ttl) in held.items()]
            point, name, ttl = min(floor)
        return pdpb_pb2.UpdateServiceGCSafePointResponse(
            header=self._header, service_id=name.encode(), TTL=ttl, min_safe_point=point
        )

    def _scatter(self, region: Region) -> None:
        """Choose a random leader for a Region, and move a replica if some store has none."""
        chosen = self._state.faults.random.choice(region.voters)
        region = self._state.lead(region, chosen.store_id)
        if len(region.peers) < len(self._state.stores):
            self._state.move_peer(region)

    def _regions(
        self, method: str, header: pdpb_pb2.RequestHeader, context: grpc.ServicerContext
    ) -> Regions:
        """Check a request, and return the Regions, which are outdated with PD_IS_LATE.

        They are not a copy, so the caller reads them under the lock.
        """
        drawn = self._check(method, header, context)
        with self._state.lock:
            earlier = self._state.regions.earlier
            if Fault.PD_IS_LATE in drawn and earlier:
                return self._state.faults.random.choice(earlier)
            return self._state.regions

    def _serving_place(self, context: grpc.ServicerContext) -> int | None:
        """Return the index of the member that serves a call, which may be forwarded to it."""
        url = dict(context.invocation_metadata()).get("pd-forwarded-host")
        urls = [f"{self._placement.scheme}://{each}" for each in self._placement.members]
        return self._place if url is None else urls.index(url) if url in urls else None

    def _check(
        self, method: str, header: pdpb_pb2.RequestHeader, context: grpc.ServicerContext
    ) -> frozenset[Fault]:
        """Return the call's faults; abort it on a follower, or if the cluster ID is wrong."""
        with self._state.lock:
            drawn = self._state.faults.draw(method, 0)
            if Fault.PD_MOVES in drawn:
                self._placement.leader = (self._placement.leader + 1) % len(self._placement.members)
            is_leader = self._placement.leader == self._serving_place(context)
        if Fault.CUT in drawn:
            context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
        if not is_leader:
            context.abort(grpc.StatusCode.UNAVAILABLE, "not leader")
        if header.cluster_id != CLUSTER_ID:
            message = f"mismatch cluster id, need {CLUSTER_ID} but got {header.cluster_id}"
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, message)
        return drawn
