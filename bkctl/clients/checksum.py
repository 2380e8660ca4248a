"""Ask TiKV for the checksum of the pairs that are visible at a timestamp, as br does.

The caller must know that PD has issued the timestamp, because a read raises TiKV's max_ts. It must
also know that GC has not passed it, because TiKV does not check that and answers wrongly. Corrupt
keys and half-deleted tables can crash TiKV, so they must not be asked about.

Source: TiKV's src/coprocessor/checksum.rs, and br/pkg/checksum.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec import Struct, field

from bkctl.clients.locks import LockResolver
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import Services, StoreClient
from bkctl.codec.proto.coprocessor_pb2 import ChecksumResponse, Request, Response
from bkctl.codec.proto.strict import parse
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import progress
from bkctl.process.deadline import Deadline, RetryCause

ASKABLE_KEYS = KeySet((KeyRange(b"", b"\xff" * 256),))
"""The keys that a request can name. TiKV takes an empty end key for an empty range."""

_CHECKSUM = 105
# A tipb.ChecksumRequest for the XOR of CRC-64s.
_CRC64_XOR = b"\x10\x00\x18\x00"
# The last word puts the request under the limit that resource control sets for br.
_SOURCE = "external_bkctl_br"
_MOST_RANGES = 1024
# TiKV ends a request before the client gives up, so that a retry never runs beside it.
_TIKV_SECONDS, _CLIENT_SECONDS = 60, 65
_RETRY_SECONDS = 15.0
_SHUNNED_SECONDS = 60.0
_MOST_WASTED_SECONDS = 120.0
_POLL_SECONDS = 0.2
# The rest of TiKV's message can quote keys.
_FIRST_WORDS = re.compile(r"[\w ]*", re.ASCII)


class Sums(Struct, frozen=True, gc=False):
    """The XOR of the CRC-64s of some key-value pairs, their number and their size in bytes."""

    crc64xor: int = 0
    kvs: int = 0
    size: int = 0

    def __add__(self, other: Sums) -> Sums:
        return Sums(self.crc64xor ^ other.crc64xor, self.kvs + other.kvs, self.size + other.size)


class Pacing(Struct, frozen=True):
    """How long a store rests after a request.

    It rests `rest` times as long as the request took, and reads at most `limit` bytes per second.
    """

    rest: float = 0.0
    limit: int | None = None


class _Store(Struct):
    turn: threading.Lock = field(default_factory=threading.Lock)
    rests_until: float = 0.0
    shunned_until: float = 0.0
    problem: str = ""


class Checksums:
    """A thread-safe client for checksums at `ts`, which sends one request to a store at a time.

    `check` is called before each request, and raises an error to prevent it.
    """

    def __init__(
        self,
        stores: StoreClient,
        ts: int,
        pacing: Pacing,
        *,
        resolves_locks: bool = True,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._client, self._ts, self._pacing = stores, ts, pacing
        self._resolves_locks, self._check = resolves_locks, check
        self._stores: dict[int, _Store] = {}
        self._wasted_seconds, self._problem = 0.0, ""

    def of(self, keys: KeySet) -> Sums:
        """Return the sums of `keys`, which must be among `ASKABLE_KEYS`.

        Raise ClusterError if a leader is busy or absent. That store is then left alone for a while.
        """
        assert not keys - ASKABLE_KEYS
        total = Sums()
        while keys:
            self._check()
            if self._wasted_seconds > _MOST_WASTED_SECONDS:
                raise ClusterError(self._problem)
            started_at = time.monotonic()
            try:
                found, answered = self._of_first_region(KeySet(keys.ranges[:_MOST_RANGES]))
            except ClusterError as e:
                self._wasted_seconds += min(_RETRY_SECONDS, time.monotonic() - started_at)
                self._problem = str(e)
                raise
            self._wasted_seconds = 0.0
            total, keys = total + found, keys - answered
        return total

    def _of_first_region(self, keys: KeySet) -> tuple[Sums, KeySet]:
        client, start = self._client, keys.ranges[0].start_key
        deadline, failing = client.pd.deadline(_RETRY_SECONDS), 0

        def method(services: Services) -> Any:
            return partial(self._send_in_turn, services, deadline)

        while True:
            region = client.region_of(start)
            own = keys.within(KeyRange(start, client.user_key(region.end_key)))
            request = Request(tp=_CHECKSUM, data=_CRC64_XOR, start_ts=self._ts)
            for each in own.ranges:
                request.ranges.add(start=each.start_key, end=each.end_key)
            try:
                answer: Response = client.try_region(region, method, request, _CLIENT_SECONDS)
            except RegionRefusedError as e:
                if e.cause is not RetryCause.MOVED:
                    failing = request.context.peer.store_id
                self._back_off(deadline, e, failing)
                continue
            if not answer.HasField("locked"):
                return _sums_in(answer, region.id), own
            if self._resolves_locks:
                resolver = LockResolver(client, client.bypassed)
                resolver.resolve(answer.locked.key, own.ranges[-1].end_key, self._ts)
            deadline.wait(RetryCause.BUSY, f"region {region.id} has a transaction's lock")

    def _back_off(self, deadline: Deadline, refusal: RegionRefusedError, store_id: int) -> None:
        try:
            deadline.wait(refusal.cause, str(refusal), refusal.at_least)
        except ClusterError as e:
            store = self._stores.setdefault(store_id, _Store())
            store.shunned_until, store.problem = time.monotonic() + _SHUNNED_SECONDS, str(e)
            self._client.forget_regions()
            raise

    def _send_in_turn(
        self, services: Services, deadline: Deadline, request: Request, timeout: float
    ) -> Response:
        request.context.request_source = _SOURCE
        request.context.max_execution_duration_ms = _TIKV_SECONDS * 1000
        store = self._stores.setdefault(request.context.peer.store_id, _Store())
        queued_at = time.monotonic()
        with progress.waiting(), store.turn:
            if time.monotonic() < store.shunned_until:
                raise ClusterError(store.problem)
            while (rest := store.rests_until - time.monotonic()) > 0:
                self._check()
                self._client.pd.wait(min(rest, _POLL_SECONDS))
            self._check()
            sent_at = time.monotonic()
            deadline.extend(sent_at - queued_at)
            answer = self._send(services, request, timeout)
            seconds = (time.monotonic() - sent_at) * (1 + self._pacing.rest)
            if self._pacing.limit:
                size = parse(ChecksumResponse, answer.data).total_bytes
                seconds = max(seconds, size / self._pacing.limit)
            store.rests_until = sent_at + seconds
        progress.made()
        return answer

    def _send(self, services: Services, request: Request, timeout: float) -> Response:
        done = threading.Event()
        call = services.tikv.Coprocessor.future(request, timeout=timeout)
        call.add_done_callback(lambda _: done.set())
        try:
            while not done.wait(_POLL_SECONDS):
                self._client.pd.wait(0)  # It raises if the command is stopping.
            return call.result()
        finally:
            call.cancel()


def _sums_in(answer: Response, region_id: int) -> Sums:
    if answer.other_error or not answer.data:
        cause = _FIRST_WORDS.findall(answer.other_error)[0].strip() or "see its log"
        raise ClusterError(f"TiKV cannot compute the checksum of region {region_id}: {cause}")
    found = parse(ChecksumResponse, answer.data)
    return Sums(found.checksum, found.total_kvs, found.total_bytes)
