"""Ask TiKV for the checksum of the pairs at a timestamp, as br does, or for a few of those pairs.

The caller must know that PD has issued the timestamp, because a read raises TiKV's max_ts. It must
also know that GC has not passed it, because TiKV does not check that and answers wrongly. Corrupt
keys and half-deleted tables can crash TiKV, so they must not be asked about.

Source: TiKV's src/coprocessor/checksum.rs and src/storage/mod.rs, and br/pkg/checksum.
"""

from __future__ import annotations

import re
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field

from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pacing import Applications, Pacing, StoreLoads, StorePace, Work
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import Services, StoreClient
from bkctl.codec.proto.coprocessor_pb2 import ChecksumResponse, Request, Response
from bkctl.codec.proto.kvrpcpb_pb2 import BatchGetRequest, ScanRequest
from bkctl.codec.proto.strict import parse
from bkctl.errors import ClusterError, CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import progress
from bkctl.process.deadline import Deadline, RetryCause

if TYPE_CHECKING:
    from bkctl.codec.proto.kvrpcpb_pb2 import LockInfo

ASKABLE_KEYS = KeySet((KeyRange(b"", b"\xff" * 256),))
"""The keys that a request can name. TiKV takes an empty end key for an empty range."""

SCANNABLE_IN_V2 = KeySet.of(KeyRange(bytes([e]), bytes([e + 1])) for e in b"mtx")
"""The keys that a scan can name in API V2: TiDB's own, and those of the keyspaces."""

_CHECKSUM = 105
# A tipb.ChecksumRequest for the XOR of CRC-64s.
_CRC64_XOR = b"\x10\x00\x18\x00"
# The last word puts the request under the limit that resource control sets for br.
_SOURCE = "external_bkctl_br"
_MOST_RANGES = 1024
# TiKV ends a request before the client gives up, so that a retry never runs beside it.
_TIKV_SECONDS, _CLIENT_SECONDS = 60, 65
# A short outage, and then the election of new leaders.
_RETRY_SECONDS = 30.0
_SHUNNED_SECONDS = 60.0
# After failing for so long without an answer in between, the client gives up for good.
_MOST_WASTED_SECONDS = 240.0
_POLL_SECONDS = 0.2
# The rest of TiKV's message can quote keys.
_FIRST_WORDS = re.compile(r"[\w ]*", re.ASCII)

_Build = Callable[[KeySet], Any]
"""Returns the request about some keys of one Region."""


class OutOfTimeError(ClusterError):
    """The caller's time for requests is over, which says nothing against the cluster."""


class Sums(Struct, frozen=True, gc=False):
    """The XOR of the CRC-64s of some key-value pairs, their number and their size in bytes."""

    crc64xor: int = 0
    kvs: int = 0
    size: int = 0

    def __add__(self, other: Sums) -> Sums:
        return Sums(self.crc64xor ^ other.crc64xor, self.kvs + other.kvs, self.size + other.size)


class _Store(Struct):
    lock: threading.Lock = field(default_factory=threading.Lock)
    pace: StorePace | None = None
    shunned_until: float = 0.0
    problem: str = ""


class Checksums:
    """A thread-safe client for reads at `ts`, which paces its requests to each store.

    `check` is called before each request, and raises an error to prevent it. The methods raise
    ClusterError if a leader is busy or absent. That store is then left alone for a while.
    """

    def __init__(
        self,
        stores: StoreClient,
        ts: int,
        pacing: Pacing,
        *,
        resolves_locks: bool = True,
        check: Callable[[], None] = lambda: None,
        loads: StoreLoads | None = None,
    ) -> None:
        self._client, self._ts, self._pacing = stores, ts, pacing
        self._resolves_locks, self._check = resolves_locks, check
        self._stores: dict[int, _Store] = {}
        self._wasted_seconds, self._failed_at, self._problem = 0.0, 0.0, ""
        self._failing = threading.Lock()
        self._applications, self._asks_pd_at = Applications(loads), 0.0

    def store_of(self, keys: KeySet) -> int:
        """Return the store that leads the first of `keys`, or 0 if that is unknown."""
        if time.monotonic() < self._asks_pd_at:
            return 0
        try:
            leader = self._client.region_of(keys.ranges[0].start_key).leader
        except ClusterError:  # The request for these keys will report it.
            self._asks_pd_at = time.monotonic() + _SHUNNED_SECONDS
            return 0
        return leader.store_id if leader else 0

    def of(self, keys: KeySet) -> Sums:
        """Return the sums of `keys`, which must be among `ASKABLE_KEYS`."""
        assert not keys - ASKABLE_KEYS

        def build(own: KeySet) -> Request:
            return checksum_request(self._ts, own.ranges)

        total = Sums()
        while keys:
            answer, answered = self._ask(self._client, KeySet(keys.ranges[:_MOST_RANGES]), build)
            total, keys = total + answer, keys - answered
        return total

    def scan(
        self, stores: StoreClient, keys: KeyRange, limit: int
    ) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """Return up to `limit` pairs of `keys` from their first Region, and where those keys end.

        `stores` has the API version for these keys, which must be among `ASKABLE_KEYS`.
        """

        def build(own: KeySet) -> ScanRequest:
            start, end = own.span.start_key, own.span.end_key
            return ScanRequest(start_key=start, end_key=end, limit=limit, version=self._ts)

        pairs, answered = self._ask(stores, KeySet((keys,)), build)
        return pairs, answered.span.end_key

    def has_any(self, stores: StoreClient, keys: Sequence[bytes]) -> bool:
        """Return whether any of the ascending `keys` has a value, which TiKV then sends in full.

        Unlike a scan or a checksum, a BatchGet uses the Bloom filters, so absent keys cost little.
        """

        def build(own: KeySet) -> BatchGetRequest:
            return BatchGetRequest(keys=[each for each in keys if each in own], version=self._ts)

        while keys:
            pairs, answered = self._ask(
                stores, KeySet((KeyRange(keys[0], keys[-1] + b"\0"),)), build
            )
            if pairs:
                return True
            keys = keys[bisect_left(keys, answered.span.end_key) :]
        return False

    def seconds_shunned(self) -> float:
        """Return for how long some store is still left alone."""
        return max([0.0, *(e.shunned_until - time.monotonic() for e in [*self._stores.values()])])

    def _ask(self, client: StoreClient, keys: KeySet, build: _Build) -> tuple[Any, KeySet]:
        """Return the first Region's sums or pairs, and its part of `keys`."""
        self._check()
        if self._wasted_seconds > _MOST_WASTED_SECONDS:
            raise ClusterError(self._problem)
        started_at = time.monotonic()
        try:
            found = self._ask_first_region(client, keys, build)
        except OutOfTimeError:
            raise
        except ClusterError as e:
            with self._failing:  # The time for which several threads have waited counts once.
                since, self._failed_at = max(started_at, self._failed_at), time.monotonic()
                self._wasted_seconds += min(_RETRY_SECONDS, self._failed_at - since)
                self._problem = str(e)
            raise
        except CorruptionError as e:  # It must not pass for a fault of the caller's own data.
            raise ClusterError(f"the cluster's answer cannot be decoded: {e}") from None
        self._wasted_seconds = 0.0
        return found

    def _ask_first_region(
        self, client: StoreClient, keys: KeySet, build: _Build
    ) -> tuple[Any, KeySet]:
        start = keys.ranges[0].start_key
        deadline, failing, was_locked = client.pd.region_deadline(_RETRY_SECONDS), 0, False

        def method(services: Services) -> Any:
            return partial(self._send_in_turn, services, deadline)

        while True:
            region = client.region_of(start)
            own = keys.within(KeyRange(start, client.user_key(region.end_key)))
            request = build(own)
            try:
                answer = client.try_region(region, method, request, _CLIENT_SECONDS)
            except RegionRefusedError as e:
                if e.cause is not RetryCause.MOVED:
                    failing = request.context.peer.store_id
                self._back_off(client, deadline, e, failing)
                continue
            if (lock := _lock_in(answer)) is None:
                read = _sums_in if isinstance(answer, Response) else _pairs_in
                return read(answer, region.id), own
            if self._resolves_locks:
                resolver, asked_at = LockResolver(client, client.bypassed), time.monotonic()
                resolver.resolve(
                    lock.key, own.span.end_key, self._ts, may_stop_early=not was_locked
                )
                deadline.extend(time.monotonic() - asked_at)
                was_locked = True
            deadline.wait(RetryCause.BUSY, f"region {region.id} has a transaction's lock")

    def _back_off(
        self, client: StoreClient, deadline: Deadline, refusal: RegionRefusedError, store_id: int
    ) -> None:
        try:
            deadline.wait(refusal.cause, str(refusal), refusal.at_least)
        except ClusterError as e:
            store = self._stores.setdefault(store_id, _Store())
            store.shunned_until, store.problem = time.monotonic() + _SHUNNED_SECONDS, str(e)
            client.forget_regions()
            raise

    def _send_in_turn(
        self, services: Services, deadline: Deadline, request: Any, timeout: float
    ) -> Any:
        request.context.request_source = _SOURCE
        request.context.max_execution_duration_ms = _TIKV_SECONDS * 1000
        queued_at = time.monotonic()
        with progress.waiting(), self.turn(services, request.context.peer.store_id) as work:
            deadline.extend(time.monotonic() - queued_at)
            answer = self._send(services, request, timeout)
            if isinstance(answer, Response):
                work.size = parse(ChecksumResponse, answer.data).total_bytes
                if answer.HasField("exec_details"):
                    times, later = answer.exec_details.time_detail, answer.exec_details_v2
                    work.seconds = times.process_wall_time_ms / 1000
                    # Releases without this field count it as processing.
                    suspended = later.time_detail_v2.process_suspend_wall_time_ns / 1e9
                    work.queued_seconds = times.wait_wall_time_ms / 1000 + suspended
            else:
                work.size = answer.ByteSize()
        progress.made()
        return answer

    @contextmanager
    def turn(self, services: Services, store_id: int) -> Iterator[Work]:
        """Wait for one of a store's slots, and hold it while the block sends one request."""
        store = self._stores.setdefault(store_id, _Store())

        def wait(seconds: float) -> None:
            if time.monotonic() < store.shunned_until:
                raise ClusterError(store.problem)
            self._check()
            if self._pacing.core_share:
                pace.cores = self._applications.cores_of(store_id, services)
            if self._pacing.idle_share:
                pace.is_idle = self._applications.are_absent(store_id, services)
            self._client.pd.wait(min(seconds, _POLL_SECONDS))

        with store.lock:
            if store.pace is None:
                store.pace = StorePace(self._pacing, 0.0)
            pace = store.pace
        with pace.turn(wait) as work:
            yield work

    def _send(self, services: Services, request: Any, timeout: float) -> Any:
        done, tikv = threading.Event(), services.tikv
        rpc: Any = tikv.KvScan if isinstance(request, ScanRequest) else tikv.KvBatchGet
        rpc = tikv.Coprocessor if isinstance(request, Request) else rpc
        call = rpc.future(request, timeout=timeout)
        call.add_done_callback(lambda _: done.set())
        try:
            while not done.wait(_POLL_SECONDS):
                self._client.pd.wait(0)  # It raises if the command is stopping.
            return call.result()
        finally:
            call.cancel()


def checksum_request(ts: int, ranges: Iterable[KeyRange]) -> Request:
    """Return the request for the sums of some ranges of one Region."""
    request = Request(tp=_CHECKSUM, data=_CRC64_XOR, start_ts=ts)
    for each in ranges:
        request.ranges.add(start=each.start_key, end=each.end_key)
    return request


def _lock_in(answer: Any) -> LockInfo | None:
    errors = [answer]
    if not isinstance(answer, Response):
        errors = [e.error for e in (answer, *answer.pairs) if e.HasField("error")]
    return next((each.locked for each in errors if each.HasField("locked")), None)


def _pairs_in(answer: Any, region_id: int) -> list[tuple[bytes, bytes]]:
    if any(each.HasField("error") for each in (answer, *answer.pairs)):
        raise ClusterError(f"TiKV cannot scan region {region_id}: see its log")
    return [(each.key, each.value) for each in answer.pairs]


def _sums_in(answer: Response, region_id: int) -> Sums:
    if answer.other_error or not answer.data:
        cause = _FIRST_WORDS.findall(answer.other_error)[0].strip() or "see its log"
        raise ClusterError(f"TiKV cannot compute the checksum of region {region_id}: {cause}")
    found = parse(ChecksumResponse, answer.data)
    return Sums(found.checksum, found.total_kvs, found.total_bytes)
