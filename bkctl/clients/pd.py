"""A gRPC client for PD. Requests go to the PD leader, which any member can identify.

If this machine cannot reach the address that the leader advertises, they go to the leader at one of
the specified addresses, or else to a member that forwards them. Source: `isLocalRequest` in PD.

Keys are in PD's form: memcomparable in transactional and API V2 clusters, and unencoded in RawKV
clusters of API V1.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from bkctl.clients.connections import routes
from bkctl.clients.connections.channels import Channels
from bkctl.clients.health.store_probe import other_store
from bkctl.clients.messages import read_region
from bkctl.codec.proto import metapb_pb2, pdpb_pb2
from bkctl.codec.tso import compose
from bkctl.errors import ClusterError, UsageError
from bkctl.process import heartbeat, progress
from bkctl.process.deadline import FIRST_CONTACT_SECONDS, Deadline, RetryCause
from bkctl.process.threads import Threads
from bkctl.regions.region import Region
from bkctl.security import Tls
from bkctl.user_data import private_key

if TYPE_CHECKING:
    import grpc

    from bkctl.codec.proto.pdpb_pb2_grpc import PDStub

DEADLINE_SECONDS = 30.0
"""The time limit for a PD request, including leader changes."""

_POLL_SECONDS = 0.2
_TRY_SECONDS = 10.0
_TLS_SECONDS = 1.0
_PROBE_SECONDS = 2.0
_PAGE = 512


class _Answer(Protocol):
    @property
    def header(self) -> pdpb_pb2.ResponseHeader: ...


class Scattering(Enum):
    """The state of a Region's scatter operator in PD; NONE if PD has not created one."""

    NONE = auto()
    RUNNING = auto()
    DONE = auto()
    FAILED = auto()


class StoreInfo(Struct, frozen=True):
    """A TiKV or TiFlash store of the cluster, as PD reports it.

    - `address`: its gRPC address.
    - `import_address`: the address for SST uploads; for TiFlash it differs from `address`.
    - `status_address`: its HTTP address, if it has one.
    """

    id: int
    address: str
    import_address: str
    status_address: str
    version: str
    is_up: bool
    is_tiflash: bool
    labels: tuple[tuple[str, str], ...] = ()


class PdClient:
    """A thread-safe PD client and context manager.

    Methods raise ClusterError if PD does not respond.
    """

    def __init__(
        self,
        endpoints: str,
        tls: Tls | None = None,
        *,
        seconds: float = DEADLINE_SECONDS,
        stall_seconds: float = 0.0,
    ) -> None:
        """Find the PD leader through `endpoints`: comma-separated HOST:PORT addresses or URLs.

        `seconds` is the time limit for each request. Requests to PD, and those to a Region, are
        retried for at least `stall_seconds`. Raise UsageError if no endpoint is a responding PD.
        """
        self._endpoints = tuple(
            each.strip().rstrip("/") for each in endpoints.split(",") if each.strip()
        )
        if not self._endpoints:
            raise UsageError(
                f"--pd {endpoints!a} contains no address; check --pd: HOST:PORT[,HOST:PORT...] is "
                "the expected format"
            )
        self._seconds, self._ended = max(seconds, stall_seconds), threading.Event()
        self._stall_seconds = stall_seconds
        self._tls, self._channels = tls, Channels(tls)
        self._lock = threading.Lock()
        self._members: tuple[str, ...] = ()
        # The leader's advertised address, and the address that its requests are sent to.
        self._leader = self._route = ""
        self._cluster_id = 0
        try:
            self._find_leader(self.deadline(min(seconds, FIRST_CONTACT_SECONDS)))
        except ClusterError as connection_error:
            self.close()
            tls_hint = "" if tls else ", and specify --ca if the cluster uses TLS"
            raise UsageError(f"{connection_error}; check --pd{tls_hint}") from None
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> PdClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections."""
        self._channels.close()

    @property
    def cluster_id(self) -> int:
        """The ID of the cluster."""
        return self._cluster_id

    @property
    def endpoints(self) -> str:
        """The addresses of PD that were specified, separated by commas."""
        return ",".join(self._endpoints)

    @property
    def tls(self) -> Tls | None:
        """The TLS settings of the cluster."""
        return self._tls

    @property
    def members(self) -> str:
        """The addresses that PD's members advertise to clients, separated by commas."""
        return ",".join(self._members)

    @property
    def channels(self) -> Channels:
        """The pool of gRPC connections, which is also used for requests to TiKV stores."""
        return self._channels

    def channel_to(self, store: StoreInfo) -> grpc.Channel:
        """Return the channel to a store. Of two addresses, it uses one at which that store answers.

        Raise ClusterError if only another store does.
        """
        address = store.address
        if len(routes.routes_to(address)) == 1:
            return self._channels.to(address)
        for route in routes.open_routes_to(address):
            if self._wrong_store(store, route) == "":
                return self._channels.to(address, route)
        if other := routes.identity_at(address, self._cluster_id, store.id).other:
            raise ClusterError(f"cannot connect to store {store.id} at {address}: {other}")
        return self._channels.to(address, address)

    def connection_problem(self, store: StoreInfo) -> str:
        """Return a store's addresses and why each is of no use, or "" if one accepts connections.

        A store that hangs still accepts them.
        """
        candidates = routes.routes_to(store.address)
        if len(candidates) == 1:
            if self._channels.answers(store.address, _PROBE_SECONDS):
                return ""
        elif any(not self._wrong_store(store, e) for e in routes.open_routes_to(store.address)):
            return ""
        problems = []
        for route in candidates:
            other = routes.identity_at(route, self._cluster_id, store.id).other
            if not (why := other or routes.connection_problem(route)):
                return ""
            problems.append(f"{route} ({why})")
        return " or ".join(problems)

    def _wrong_store(self, store: StoreInfo, route: str) -> str | None:
        """Describe the other store at `route`. Return "" if it is `store`, and None if unknown."""
        channel = self._channels.to(store.address, route)
        return other_store(channel, route, self._cluster_id, store.id, self.scan_regions(b"", b""))

    def deadline(self, seconds: float | None = None) -> Deadline:
        """Return a retry deadline for one request, which expires early if this client shuts down.

        `seconds` defaults to the client's time limit for requests.
        """
        return Deadline(self._seconds if seconds is None else seconds, self._ended)

    def region_deadline(self, seconds: float) -> Deadline:
        """Return the deadline of a request to a Region: `seconds`, or this client's longer one."""
        return self.deadline(max(seconds, self._stall_seconds))

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Tell the threads that use this client to stop retrying their requests.

        Wait for the threads inside the `with` block. After the block, retries work again.
        """
        self._ended.set()
        try:
            yield
        finally:
            self._ended.clear()

    @contextmanager
    def ending_if(self, is_cancelled: Callable[[], bool]) -> Iterator[None]:
        """Stop all retries in the block as soon as `is_cancelled` returns true."""
        over = threading.Event()

        def watch() -> None:
            while not over.wait(_POLL_SECONDS):
                if is_cancelled():
                    self._ended.set()

        thread = threading.Thread(target=watch, name="cancel-watch", daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()
            self._ended.clear()

    @contextmanager
    def threads(self, count: int, name: str) -> Iterator[Threads]:
        """Provide a thread pool for cluster requests; stop and join its threads after the block."""
        threads = Threads(count, thread_name_prefix=name)
        try:
            yield threads
        finally:
            with self.ending():
                threads.shutdown(wait=True, cancel_futures=True)

    @property
    def is_ending(self) -> bool:
        """Whether the client's threads have been asked to stop."""
        return self._ended.is_set()

    def wait(self, seconds: float) -> None:
        """Sleep for `seconds`. Raise ClusterError if the client shuts down first."""
        if self._ended.wait(seconds):
            raise ClusterError(
                "the wait for the cluster was cancelled because the command is stopping"
            )

    def tso(self) -> int:
        """Return a new timestamp from PD, which is later than all that PD issued before."""

        def ask(pd: PDStub, timeout: float) -> pdpb_pb2.TsoResponse:
            answered = threading.Event()

            def requests() -> Iterator[pdpb_pb2.TsoRequest]:
                yield pdpb_pb2.TsoRequest(header=self._header(), count=1)
                if self._route != self._leader:
                    answered.wait()  # A member that forwards drops the answer if the stream ends.

            try:
                return next(pd.Tso(requests(), timeout=timeout))
            except StopIteration:
                raise ClusterError("PD returned no timestamp in its response") from None
            finally:
                answered.set()

        timestamp = self._ask(ask).timestamp
        return compose(timestamp.physical, timestamp.logical)

    def stores(self) -> tuple[StoreInfo, ...]:
        """Return all stores except those in the Tombstone state."""
        request = pdpb_pb2.GetAllStoresRequest(header=self._header(), exclude_tombstone_stores=True)
        answer = self._ask(lambda pd, timeout: pd.GetAllStores(request, timeout=timeout))
        return tuple(
            _read_store(store) for store in answer.stores if store.state != metapb_pb2.Tombstone
        )

    def tombstone_states(self) -> dict[int, bool]:
        """Return, for the ID of each store that PD knows, whether it is in the Tombstone state."""
        request = pdpb_pb2.GetAllStoresRequest(header=self._header())
        answer = self._ask(lambda pd, timeout: pd.GetAllStores(request, timeout=timeout))
        return {store.id: store.state == metapb_pb2.Tombstone for store in answer.stores}

    def region_of(self, key: bytes) -> Region:
        """Return the Region that contains `key`, with its leader if PD knows one."""
        request = pdpb_pb2.GetRegionRequest(header=self._header(), region_key=key)
        deadline = self.deadline()
        while True:
            answer = self._ask(lambda pd, timeout: pd.GetRegion(request, timeout=timeout), deadline)
            if answer.HasField("region"):
                return read_region(answer.region, answer.leader)
            # After a split, PD may have no Region until both halves have sent a heartbeat.
            deadline.wait(
                RetryCause.MOVED, f"PD has no Region that contains key {private_key(key)}"
            )

    def scan_regions(self, start: bytes, end: bytes = b"") -> Iterator[Region]:
        """Yield the Regions that overlap `[start, end)` in key order. An empty end means infinity.

        The result has no gaps or overlaps. If Regions change during the scan, the affected page is
        requested again.
        """
        key, deadline = start, self.deadline()
        while True:
            before = key
            for region in self._page(key, end):
                if region.start_key > key or (region.end_key and region.end_key <= key):
                    break
                yield region
                key = region.end_key
                if not key or (end and key >= end):
                    return
            if key == before:
                deadline.wait(
                    RetryCause.MOVED,
                    (
                        "cannot list the cluster's Regions: PD's regions have a gap at key "
                        f"{private_key(key)}"
                    ),
                )
            else:
                deadline = self.deadline()

    def listed_regions(self, start: bytes, end: bytes = b"") -> Iterator[Region]:
        """Yield the Regions of `[start, end)` that PD knows now, without waiting for the others."""
        while page := list(self._page(start, end)):
            yield from page
            if (key := page[-1].end_key) <= start or b"" < end <= key:
                return
            start = key

    def _page(self, key: bytes, end: bytes) -> Iterator[Region]:
        request = pdpb_pb2.ScanRegionsRequest(
            header=self._header(), start_key=key, end_key=end, limit=_PAGE
        )
        answer = self._ask(lambda pd, timeout: pd.ScanRegions(request, timeout=timeout))
        for found in answer.regions:
            yield read_region(found.region, found.leader)

    def scatter(self, region_ids: Iterable[int], group: str) -> bool:
        """Ask PD to scatter Regions, spreading the Regions of `group` evenly over the stores.

        Return whether PD accepted all of them. It refuses those that it does not know yet, or that
        have no leader. This does not wait for the Regions to move; see `scattering_of`.
        """
        request = pdpb_pb2.ScatterRegionRequest(
            header=self._header(),
            regions_id=region_ids,
            group=group,
            retry_limit=3,
            skip_store_limit=True,
        )

        def send(pd: PDStub, timeout: float) -> pdpb_pb2.ScatterRegionResponse:
            is_forwarded = self._route != self._leader
            answer: pdpb_pb2.ScatterRegionResponse = pd.ScatterRegion(request, timeout=timeout)
            # Since 8.3, a member looks for the leader's state before it forwards this request.
            if is_forwarded and answer.header.error.type == pdpb_pb2.NOT_BOOTSTRAPPED:
                raise ClusterError(
                    f"only PD's leader accepts that request, and this machine does not reach it at "
                    f"{self._leader}; next time, add an address of the leader to --pd"
                )
            return answer

        return self._ask(send).finished_percentage >= 100

    def scattering_of(self, region_id: int) -> Scattering:
        """Return the state of PD's scatter operator for a Region."""
        request = pdpb_pb2.GetOperatorRequest(header=self._header(), region_id=region_id)
        answer = self._ask(
            lambda pd, timeout: pd.GetOperator(request, timeout=timeout), return_errors=True
        )
        if answer.header.HasField("error") or not answer.desc.startswith(b"scatter-region"):
            return Scattering.NONE
        states = {pdpb_pb2.RUNNING: Scattering.RUNNING, pdpb_pb2.SUCCESS: Scattering.DONE}
        return states.get(answer.status, Scattering.FAILED)

    def gc_safe_point(self) -> int:
        """Return the GC safe point: versions older than this timestamp may have been removed."""
        request = pdpb_pb2.GetGCSafePointRequest(header=self._header())
        answer = self._ask(lambda pd, timeout: pd.GetGCSafePoint(request, timeout=timeout))
        return answer.safe_point

    def hold_gc(self, service: str, ts: int, seconds: int) -> int:
        """Set a service GC safe point at `ts` that expires after `seconds`.

        Passing 0 seconds removes the safe point of `service`. Return the minimum of all service
        safe points. If the result is later than `ts`, PD did not set the safe point.
        """
        request = pdpb_pb2.UpdateServiceGCSafePointRequest(
            header=self._header(), service_id=service.encode(), TTL=seconds, safe_point=ts
        )
        answer = self._ask(
            lambda pd, timeout: pd.UpdateServiceGCSafePoint(request, timeout=timeout)
        )
        return answer.min_safe_point

    def _header(self) -> pdpb_pb2.RequestHeader:
        return pdpb_pb2.RequestHeader(cluster_id=self._cluster_id, caller_id="bkctl")

    def _ask[A: _Answer](
        self,
        send: Callable[[PDStub, float], A],
        deadline: Deadline | None = None,
        *,
        return_errors: bool = False,
    ) -> A:
        """Send a request to the PD leader with retries; `send` receives a PD stub and a timeout.

        A response that reports an error is retried too, unless `return_errors` is set.
        """
        deadline = deadline or self.deadline()
        while True:
            answer = self.ask_leader(lambda to, timeout: send(self._stub(to), timeout), deadline)
            if return_errors or not answer.header.HasField("error"):
                return answer
            problem = f"PD at {self._leader} rejected the request: {answer.header.error.message}"
            deadline.wait(RetryCause.UNREACHABLE, problem)
            self._find_leader(deadline)

    def _stub(self, channel: grpc.Channel) -> PDStub:
        from bkctl.codec.proto.pdpb_pb2_grpc import PDStub

        stub = PDStub(channel)
        if self._route != (leader := self._leader):
            for name, call in list(vars(stub).items()):
                setattr(stub, name, partial(call, metadata=(("pd-forwarded-host", leader),)))
        return stub

    def ask_leader[T](
        self, send: Callable[[grpc.Channel, float], T], deadline: Deadline | None = None
    ) -> T:
        """Send a request to the PD leader, with retries, and return the response.

        The callback `send` performs the RPC, given a channel and a timeout. The channel can be
        that of a member that forwards, as its etcd does by itself.
        """
        import grpc

        deadline = deadline or self.deadline()
        while True:
            leader, route = self._leader, self._route
            try:
                answer = send(self._channels.to(route), min(_TRY_SECONDS, max(deadline.left, 0.1)))
                progress.made()
                return answer
            except grpc.RpcError as e:
                refused = self._channels.tls_problem(route, min(_TLS_SECONDS, deadline.left))
                at = (
                    leader
                    if route == leader
                    else f"{leader} (as advertised), asked through {route},"
                )
                problem = f"PD at {at} does not answer ({refused or describe_rpc_error(e)})"
            deadline.wait(RetryCause.UNREACHABLE, problem)
            self._find_leader(deadline)

    def _find_leader(self, deadline: Deadline) -> None:
        """Find the current PD leader by asking each known PD member in turn.

        Answers from another cluster are ignored. Raise ClusterError if no leader is found by
        `deadline`.
        """
        while True:
            problems, is_hopeless = [], not self._members
            known = (*self._members, *self._endpoints)
            if self._route != self._leader:
                known = (*self._endpoints, *self._members)
            for endpoint in routes.silent_last(dict.fromkeys(known)):
                heartbeat.alive()  # The retries can take longer than a worker may be silent.
                problem = self._ask_member(endpoint, deadline)
                if problem is None:
                    return
                refused = self._channels.tls_problem(endpoint, min(_TLS_SECONDS, deadline.left))
                is_hopeless = is_hopeless and refused is not None
                problems.append(f"{endpoint}: {refused or problem}")
            if is_hopeless:
                raise ClusterError("; ".join(problems))
            deadline.wait(RetryCause.UNREACHABLE, "; ".join(problems))

    def _ask_member(self, endpoint: str, deadline: Deadline) -> str | None:
        import grpc

        from bkctl.codec.proto.pdpb_pb2_grpc import PDStub

        share = max(deadline.left / (len(self._endpoints) + 1), 0.1)
        try:
            answer = PDStub(self._channels.to(endpoint)).GetMembers(
                pdpb_pb2.GetMembersRequest(), timeout=min(_TRY_SECONDS, share)
            )
        except (grpc.RpcError, ValueError) as e:
            _note_timeout(endpoint, e)
            return f"PD does not answer ({describe_rpc_error(e)})"
        if answer.header.HasField("error"):
            return answer.header.error.message
        if not answer.leader.client_urls:
            return "PD has no leader"
        found = answer.header.cluster_id
        with self._lock:
            if self._cluster_id and found != self._cluster_id:
                return f"this PD belongs to cluster {found}, not to {self._cluster_id}"
            self._cluster_id = found
        leader = answer.leader.client_urls[0]
        route = self._route_to(leader, endpoint)
        with self._lock:
            self._leader, self._route = leader, route
            self._members = tuple(url for each in answer.members for url in each.client_urls[:1])
        return None

    def _route_to(self, leader: str, member: str) -> str:
        """Return the address for requests to `leader`, which the PD at `member` has named."""
        import grpc

        from bkctl.codec.proto.pdpb_pb2_grpc import PDStub

        if routes.target_of(leader) == routes.target_of(member):
            return leader
        if not routes.was_silent(leader):
            try:
                ask = PDStub(self._channels.to(leader)).GetMembers
                answer = ask(pdpb_pb2.GetMembersRequest(), timeout=_PROBE_SECONDS)
                if answer.header.cluster_id == self._cluster_id:
                    return leader
            except grpc.RpcError as e:
                _note_timeout(leader, e)
        # Only the leader of this cluster answers this request.
        request = pdpb_pb2.GetGCSafePointRequest(header=self._header())
        calls = {
            each: PDStub(self._channels.to(each)).GetGCSafePoint.future(request, _PROBE_SECONDS)
            for each in self._endpoints
            if each != member and not routes.was_silent(each)
        }
        for endpoint, call in calls.items():
            if error := call.exception():
                _note_timeout(endpoint, error)
            elif not call.result().header.HasField("error"):
                return endpoint
        return member


def _note_timeout(address: str, error: Exception) -> None:
    import grpc

    if isinstance(error, grpc.Call) and error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
        routes.note_silent(address)


def describe_rpc_error(error: Exception) -> str:
    """Return a short, one-line description of a failed gRPC call."""
    import grpc

    if isinstance(error, grpc.Call):
        details = " ".join((error.details() or "").split())
        return f"{error.code().name}: {details[:200]}" if details else error.code().name
    return str(error) or type(error).__name__


def _read_store(store: metapb_pb2.Store) -> StoreInfo:
    engines = {label.value for label in store.labels if label.key == "engine"}
    return StoreInfo(
        store.id,
        store.address,
        store.peer_address or store.address,
        store.status_address,
        store.version,
        store.state == metapb_pb2.Up,
        bool(engines & {"tiflash", "tiflash_compute"}),
        tuple((label.key, label.value) for label in store.labels),
    )
