"""A gRPC client for TiKV that sends each request to the leader of its key's Region.

If the leader changed, or a store is busy or unreachable, the request is retried until a deadline. A
request may therefore be executed twice.
"""

from __future__ import annotations

import copy
import threading
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from bkctl.clients.health.blocked_stores import describe_blocked, is_blocked, note_reached
from bkctl.clients.messages import context_of, read_region
from bkctl.clients.pd import PdClient, StoreInfo, describe_rpc_error
from bkctl.clients.refusals import RegionRefusedError, UnknownRequestError, refusal_of
from bkctl.codec import memcomparable
from bkctl.codec.proto import errorpb_pb2, import_service_pb2, kvrpcpb_pb2, metapb_pb2
from bkctl.errors import ClusterError
from bkctl.process import heartbeat, progress
from bkctl.process.deadline import RetryCause
from bkctl.regions.region import Peer, Region

if TYPE_CHECKING:
    import grpc

    from bkctl.codec.proto.backup_service_pb2_grpc import BackupStub
    from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub
    from bkctl.codec.proto.import_service_pb2_grpc import ImportSSTStub
    from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub

DEADLINE_SECONDS = 60.0
"""The time limit for a request, including Region splits and leader changes."""

API_V2 = 2
_TRY_SECONDS = 20.0
# A retry cannot change these gRPC status codes.
FINAL_CODES = frozenset({"UNIMPLEMENTED", "INVALID_ARGUMENT", "PERMISSION_DENIED"})

_MOST = 1 << 16
# With API V2, TiKV rejects a transactional scan that ends where the next key mode starts. These
# bounds are within their modes, and follow every key that TiKV's default `max-key-size` allows.
_MODE_ENDS = {bytes([mode + 1]): bytes([mode]) + b"\xff" * 8192 for mode in b"mtx"}


class Services(Struct, frozen=True):
    """The gRPC stubs of one store."""

    tikv: TikvStub
    importer: ImportSSTStub
    backup: BackupStub
    debug: DebugStub


type Method[Request, Response] = Callable[
    [Services], "grpc.UnaryUnaryMultiCallable[Request, Response]"
]
"""Selects a store's RPC, for example `lambda store: store.tikv.KvScan`."""


class StoreClient:
    """A thread-safe client that sends requests to the TiKV stores of a running cluster.

    It is usable while its PD client is open. Its methods take user keys.

    - `api_version`: 0 for API V1, and 2 for API V2.
    - `is_raw`: the requests are RawKV requests.
    - `is_background`: the requests have low priority, and ask TiKV not to fill its block cache,
      which RawKV requests do nevertheless.
    - `is_encoded`: the cluster's Region boundaries are in memcomparable encoding.
    - `bypassed`: the start_ts of the transactions whose locks the reads ignore.
    """

    def __init__(
        self,
        pd: PdClient,
        api_version: int = 0,
        *,
        is_raw: bool = False,
        is_background: bool = False,
        bypassed: set[int] | None = None,
    ) -> None:
        self.pd = pd
        self.bypassed = set() if bypassed is None else bypassed
        self._is_background = is_background
        self.api_version = api_version
        self.is_encoded = api_version == API_V2 or not is_raw
        self._regions = RegionCache()
        self._stores: dict[int, StoreInfo] = {}
        self._services: dict[tuple[grpc.Channel, grpc.Channel], Services] = {}
        self._lock = threading.Lock()

    def for_records(self) -> StoreClient:
        """Return a client with the same caches, whose keys are those of API V1's MVCC records."""
        client = copy.copy(self)
        client.is_encoded = False
        return client

    def region_key(self, key: bytes) -> bytes:
        """Encode a user key as a Region boundary. The empty key stays empty."""
        return memcomparable.encode(key) if key and self.is_encoded else key

    def user_key(self, region_key: bytes) -> bytes:
        """Decode a Region boundary into a user key; raise CorruptionError if it is malformed."""
        return memcomparable.decode(region_key) if region_key and self.is_encoded else region_key

    def region_of(self, key: bytes) -> Region:
        """Return the Region that contains a user key. The result is cached and may be stale."""
        return self.region_at(self.region_key(key))

    def region_at(self, region_key: bytes) -> Region:
        """Return the Region that contains an encoded key."""
        found = self._regions.find(region_key)
        if found is None:
            found = self.pd.region_of(region_key)
            self._regions.add(found)
        return found

    def call[Request: Any, Response: Any](
        self,
        key: bytes,
        method: Method[Request, Response],
        request: Request,
        seconds: float = DEADLINE_SECONDS,
    ) -> tuple[Response, Region]:
        """Send a request to the Region that contains `key`; return the response and that Region.

        This sets `request.context`. Raise ClusterError if there is no response in time.
        """
        return self._call(key, method, lambda region: request, seconds)

    def scan[Request: Any, Response: Any](
        self,
        method: Method[Request, Response],
        request: Request,
        seconds: float = DEADLINE_SECONDS,
    ) -> tuple[Response, Region]:
        """Send a range request to the Region that contains its `start_key`.

        The response covers only that Region, so the caller continues at the Region's end key. A
        reverse scan is routed by its `end_key`, which is its lower bound.
        """
        is_reverse = getattr(request, "reverse", False)
        lower, upper = ("end_key", "start_key") if is_reverse else ("start_key", "end_key")
        end_key: bytes = getattr(request, upper)
        if end_key and end_key < getattr(request, lower):  # TiKV 8.1 panics in such a ScanLock.
            raise ClusterError("cannot scan a key range that ends before its start")

        def clip(region: Region) -> Request:
            # TiKV rejects a range that extends into the next Region.
            ends = (end_key, self.user_key(region.end_key))
            setattr(request, upper, min((end for end in ends if end), default=b""))
            return request

        return self._call(getattr(request, lower), method, clip, seconds)

    def _call[Request: Any, Response: Any](
        self,
        key: bytes,
        method: Method[Request, Response],
        request_for: Callable[[Region], Request],
        seconds: float,
    ) -> tuple[Response, Region]:
        deadline = self.pd.region_deadline(seconds)
        while True:
            region = self.region_of(key)
            try:
                timeout = min(_TRY_SECONDS, max(deadline.left, 0.1))
                response = self.try_region(region, method, request_for(region), timeout)
                return response, region
            except RegionRefusedError as e:
                deadline.wait(e.cause, str(e), e.at_least)

    def try_region[Request: Any, Response: Any](
        self,
        region: Region,
        method: Method[Request, Response],
        request: Request,
        timeout: float = _TRY_SECONDS,
    ) -> Response:
        """Send a request once to a Region's leader, with a limit of `timeout` seconds.

        `method` selects the RPC. Raise RegionRefusedError if a retry may help; the Region cache is
        updated first, so that the retry uses the latest routing information.
        """
        import grpc

        heartbeat.alive()  # The retries can take longer than a worker may be silent.
        peer = region.leader or _first_to_ask(region)
        request.context.CopyFrom(context_of(region, peer, self.api_version))
        request.context.resolved_locks.extend(tuple(self.bypassed))
        if isinstance(request, kvrpcpb_pb2.ScanRequest):
            request.end_key = _MODE_ENDS.get(request.end_key, request.end_key)
        if self._is_background:
            request.context.priority, request.context.not_fill_cache = kvrpcpb_pb2.Low, True
        store = self.store(peer.store_id)
        services = self.services_of(peer.store_id)
        try:
            response = method(services)(request, timeout=timeout)
        except grpc.RpcError as e:
            cause = describe_rpc_error(e)
            problem = f"region {region.id}: store {peer.store_id} does not answer ({cause})"
            code = e.code().name if isinstance(e, grpc.Call) else ""
            if code == "UNIMPLEMENTED":
                raise UnknownRequestError(problem) from None
            if code in FINAL_CODES or "IncompatibleApiVersion" in problem:
                raise ClusterError(problem) from None
            if is_blocked(store) and self.pd.region_of(region.start_key).leader == peer:
                raise ClusterError(describe_blocked([store])) from None
            self._forget(region, peer.store_id)
            if (other := _next_to_ask(region, peer)) is not None:
                self._regions.add(_led_by(region, other))
            raise RegionRefusedError(problem, RetryCause.UNREACHABLE) from None
        note_reached(store)
        error = _region_error(response)
        if error is None:
            progress.made()
            return response
        self._learn(error, region, peer)
        raise refusal_of(error, region, peer.store_id)

    def store(self, store_id: int) -> StoreInfo:
        """Return a store by ID from the cache or from PD; raise ClusterError if it is unknown."""
        with self._lock:
            found = self._stores.get(store_id)
        if found is None:
            stores = {store.id: store for store in self.pd.stores()}
            with self._lock:
                self._stores.clear()
                self._stores.update(stores)
            found = stores.get(store_id)
        if found is None:
            raise RegionRefusedError(
                f"PD has no store with the ID {store_id}", RetryCause.UNREACHABLE
            )
        return found

    def services_of(self, store_id: int) -> Services:
        """Return the gRPC stubs of a store, or raise ClusterError if PD does not know the store."""
        from bkctl.codec.proto.backup_service_pb2_grpc import BackupStub
        from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub
        from bkctl.codec.proto.import_service_pb2_grpc import ImportSSTStub
        from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub

        store = self.store(store_id)
        reads = imports = self.pd.channel_to(store)
        if store.import_address != store.address:
            imports = self.pd.channels.to(store.import_address)
        services = self._services.get((reads, imports))
        if services is None:
            services = Services(
                TikvStub(reads), ImportSSTStub(imports), BackupStub(reads), DebugStub(reads)
            )
            self._services[reads, imports] = services
        return services

    def refuse_blocked(self, store_id: int) -> None:
        """Raise ClusterError if a store is blocked, so that a failed request is not retried."""
        with self._lock:
            store = self._stores.get(store_id)
        if store is not None and is_blocked(store):
            raise ClusterError(describe_blocked([store]))

    def forget(self, store_id: int) -> None:
        """Drop the store's cached address and all cached Regions, so that PD is asked again."""
        self._regions.clear()
        with self._lock:
            self._stores.pop(store_id, None)

    def forget_regions(self) -> None:
        """Drop all cached Regions, for example because PD has moved them."""
        self._regions.clear()

    def learn(self, regions: Iterable[metapb_pb2.Region], before: Region) -> None:
        """Cache the Regions that replaced the Region `before`, for example after a split.

        Their leaders are assumed to be on the same store as the leader of `before`.
        """
        leader = before.leader
        for message in regions:
            current = read_region(message)
            self._regions.add(_led_by(current, leader and current.peer_on(leader.store_id)))

    def _forget(self, region: Region, store_id: int) -> None:
        self._regions.drop(region)
        with self._lock:
            self._stores.pop(store_id, None)

    def _learn(self, error: errorpb_pb2.Error, region: Region, peer: Peer) -> None:
        """Update the Region cache with the information in a Region error."""
        self._regions.drop(region)
        if error.HasField("not_leader"):
            leader = region.peer_on(error.not_leader.leader.store_id)
            if leader is not None and leader != peer:
                self._regions.add(_led_by(region, leader))
        elif error.HasField("epoch_not_match"):
            self.learn(error.epoch_not_match.current_regions, _led_by(region, peer))
        elif error.HasField("store_not_match"):
            self._forget(region, peer.store_id)
        elif not error.HasField("region_not_found") and not error.HasField("key_not_in_region"):
            # The store is busy, full or not ready, and the Region has not changed.
            self._regions.add(region)


def _led_by(region: Region, leader: Peer | None) -> Region:
    return Region(region.id, region.start_key, region.end_key, region.epoch, region.peers, leader)


def _first_to_ask(region: Region) -> Peer:
    """Choose the voting peer to contact first for a Region whose leader PD does not know."""
    peers = _voters(region)
    if not peers:
        raise RegionRefusedError(f"region {region.id} has no leader", RetryCause.UNREACHABLE)
    return peers[0]


def _next_to_ask(region: Region, silent: Peer) -> Peer | None:
    """Choose the next voting peer of a Region to contact after the peer `silent` did not respond.

    Return None if no voter is left. The caller must then ask PD for the leader.
    """
    peers = _voters(region)
    later = peers[peers.index(silent) + 1 :] if silent in peers else []
    return later[0] if later else None


def _voters(region: Region) -> list[Peer]:
    return [peer for peer in region.peers if peer.role == "Voter" and not peer.is_witness]


def _region_error(response: Any) -> errorpb_pb2.Error | None:
    if isinstance(response, import_service_pb2.IngestResponse):
        return response.error if response.HasField("error") else None
    return response.region_error if response.HasField("region_error") else None


class RegionCache:
    """A thread-safe cache that finds the Region containing a key.

    An entry may be stale until a TiKV store rejects a request that used it.
    """

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._regions: dict[bytes, Region] = {}
        self._lock = threading.Lock()

    def find(self, key: bytes) -> Region | None:
        """Return the cached Region that contains `key`, or None."""
        with self._lock:
            index = bisect_right(self._starts, key) - 1
            if index < 0:
                return None
            region = self._regions[self._starts[index]]
            return region if not region.end_key or key < region.end_key else None

    def add(self, region: Region) -> None:
        """Cache a Region in place of those it overlaps, unless one of them has a newer epoch."""
        with self._lock:
            if len(self._starts) >= _MOST:
                self._clear()
            first = max(0, bisect_right(self._starts, region.start_key) - 1)
            last = first
            overlapping = []
            while last < len(self._starts):
                other = self._regions[self._starts[last]]
                if region.end_key and other.start_key >= region.end_key:
                    break
                if not other.end_key or other.end_key > region.start_key:
                    overlapping.append(other)
                last += 1
            if any(other.epoch.version > region.epoch.version for other in overlapping):
                return
            for other in overlapping:
                self._remove(other.start_key)
            insort(self._starts, region.start_key)
            self._regions[region.start_key] = region

    def clear(self) -> None:
        """Remove all Regions from the cache."""
        with self._lock:
            self._clear()

    def _clear(self) -> None:
        self._starts.clear()
        self._regions.clear()

    def drop(self, region: Region) -> None:
        """Remove a Region from the cache, unless its entry has changed in the meantime."""
        with self._lock:
            if self._regions.get(region.start_key) == region:
                self._remove(region.start_key)

    def _remove(self, start_key: bytes) -> None:
        del self._starts[bisect_left(self._starts, start_key)]
        del self._regions[start_key]
