"""Limit the share of a store's cores and disks that background reads take.

TiKV's low priority only orders a shared queue, so the client must hold its requests back. A store
has a few slots, each of which runs one request and then rests.

    an eighth of 2 cores     |work|....rest....|work|....rest....|
    an eighth of 16 cores    |work|work|work|work|work|work|work|   on each of two slots

A store gets more while no application uses the cluster. The delay of our own requests cannot show
that, because an application's slowest requests suffer long before TiKV's read pool is full.

Source: metrics.rs in TiKV's server, sst_importer and backup, and client-go's request_source.go.
"""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec import Struct, field

from bkctl.clients.tikv import Services
from bkctl.codec.proto.debug_service_pb2 import GetMetricsRequest

MOST_SLOTS = 4
_FEWEST_CORES = 2.0
_CORES = re.compile(r"^tikv_server_cpu_cores_quota (\d[\d.]*)$", re.MULTILINE)
_REQUESTS = re.compile(
    r'tikv_grpc_request_source_counter_vec\{source="(.*)"\} (\d[\d.e+]*)$', re.MULTILINE
)
# TiDB's own work, which may follow the kind of read, such as "retry_leader_"; and bkctl's.
_BACKGROUND = re.compile(r"(?:(?!external_)[a-z]+_)*internal(?:_|$)|external_bkctl")
# Imports, which include restores and ADD INDEX, and br's backups use other services than those.
_BULK_WORK = re.compile(
    r"^tikv_(?:import_rpc_duration|backup_range_size_bytes)_count\S* (\d[\d.e+]*)$", re.MULTILINE
)
_METRICS_SECONDS = 5.0
# A manual compaction holds the only thread that serves metrics, and TiKV keeps each request that
# has timed out in its queue. So the pause after a timeout doubles, between these limits.
_FIRST_PAUSE, _LONGEST_PAUSE = 60.0, 1800.0
# About once a second, each of TiKV's threads publishes the count of one source.
_WATCH_SECONDS, _FIRST_QUIET_SECONDS, _QUIET_SECONDS = 1.0, 3.0, 30.0
# A store's metrics take megabytes, so each store of a large cluster is read less often.
_MOST_READS_PER_SECOND = 4
# A request that took longer than this has waited for other reads.
_BUSY_RATIO, _NETWORK_SECONDS = 1.25, 0.05


class Pacing(Struct, frozen=True):
    """The part of each store's cores to use, and the bytes per second that it may read.

    `idle_share` applies while no application runs, and is at least one core of two or more.
    Without a `core_share`, a store gets one request at a time and does not rest.
    """

    core_share: float = 0.0
    limit: int | None = None
    idle_share: float = 0.0


class Work(Struct):
    """What a request has cost: the bytes that TiKV read, and its processing time if known."""

    size: int = 0
    seconds: float | None = None


class _Watched(Struct):
    store_id: int
    services: Services
    lock: threading.Lock = field(default_factory=threading.Lock)
    count: float | None = None
    read_at: float = -math.inf
    unknown_until: float = math.inf
    cores: float | None = None


Pauses = dict[int, tuple[float, float]]
"""When the request for a store's metrics last timed out, and the seconds to wait, by store ID."""


class Applications:
    """Watches the stores' counts of requests for a sign of an application; it is thread-safe.

    A request to one store counts for all, because its writes wait for the followers too. The phases
    of a command have their own connections and instances, and share the `pauses`.
    """

    def __init__(self, pauses: Pauses | None = None) -> None:
        self._stores: dict[int, _Watched] = {}
        self._pauses = {} if pauses is None else pauses
        self._seen_at = -math.inf

    def cores_of(self, store_id: int, services: Services) -> float:
        """Return the number of cores that a store may use; assume few until it tells."""
        store = self._stores.setdefault(store_id, _Watched(store_id, services))
        if store.cores is None:
            store.services = services
            with store.lock:
                self._read_if_due(store)
        return store.cores or _FEWEST_CORES

    def are_absent(self, store_id: int, services: Services) -> bool:
        """Return whether this store and all earlier ones are known to be idle.

        Its metrics are read if they are due, and so are the oldest, because their store may get no
        more requests from us.
        """
        own = self._stores.setdefault(store_id, _Watched(store_id, services))
        own.services, stores = services, [*self._stores.values()]
        with own.lock:
            self._read_if_due(own)
        if (oldest := min(stores, key=lambda e: e.read_at)).lock.acquire(blocking=False):
            try:
                self._read_if_due(oldest)
            finally:
                oldest.lock.release()
        quiet_at = self._seen_at + _QUIET_SECONDS
        return all(each.read_at >= max(each.unknown_until, quiet_at) for each in stores)

    def _read_if_due(self, store: _Watched) -> None:
        now, before = time.monotonic(), store.count
        is_settled = before is None or now < self._seen_at + _QUIET_SECONDS
        watch_seconds = max(_WATCH_SECONDS, len(self._stores) / _MOST_READS_PER_SECOND)
        late_at, pause = self._pauses.get(store.store_id, (-math.inf, 0.0))
        due_at = store.read_at + max(watch_seconds, _QUIET_SECONDS * is_settled)
        if now >= max(due_at, late_at + pause) and (before is None or now >= store.unknown_until):
            metrics = _metrics_of(store.services)
            longer = min(max(_FIRST_PAUSE, 2 * pause), _LONGEST_PAUSE)
            self._pauses[store.store_id] = time.monotonic(), longer if metrics is None else 0.0
            store.count = _application_requests(metrics or "")
            if metrics:
                store.cores = _cores_in(metrics)
            if store.count is None:
                store.unknown_until = math.inf
            elif before is None:
                store.unknown_until = now + _FIRST_QUIET_SECONDS
            elif store.count != before:
                self._seen_at = time.monotonic()
            store.read_at = time.monotonic()


class StorePace:
    """Hands out the slots of one store that has `cores`; it is thread-safe."""

    def __init__(self, pacing: Pacing, cores: float) -> None:
        self._pacing, self.cores = pacing, cores
        self.is_idle = self._has_waited = False
        self._news, self._rests_until = threading.Condition(), [0.0] * MOST_SLOTS
        self._taken: set[int] = set()

    @property
    def slots(self) -> int:
        """The number of requests that may run at once."""
        return max(1, min(MOST_SLOTS, int(self._cores)))

    @property
    def _cores(self) -> float:
        pacing, cores = self._pacing, self.cores
        budget = pacing.core_share * cores
        if pacing.idle_share and self.is_idle and not self._has_waited:
            return max(budget, pacing.idle_share * cores, min(1.0, cores / 2))
        return budget

    @contextmanager
    def turn(self, wait: Callable[[float], None]) -> Iterator[Work]:
        """Hold a slot during the block, which sends one request and notes its cost.

        `wait` is called with the seconds that the slot must still rest, at least once and until
        they are over. It may return early, or raise to give up.
        """
        with self._news:
            while len(self._taken) >= (slots := self.slots):  # It changes without the lock.
                self._news.wait()
            free = set(range(slots)) - self._taken
            self._taken.add(slot := min(free, key=self._rests_until.__getitem__))
        try:
            while (rest := self._rests_until[slot] - time.monotonic()) > 0:
                wait(rest)
            wait(0.0)
            work, sent_at = Work(), time.monotonic()
            try:
                yield work
            finally:
                took = time.monotonic() - sent_at
                if work.seconds is not None:
                    self._has_waited = _has_waited(took, work)
                self._rests_until[slot] = sent_at + self.period(took, work)
        finally:
            with self._news:
                self._taken.remove(slot)
                self._news.notify(MOST_SLOTS)

    def period(self, took: float, work: Work) -> float:
        """Return the seconds from the start of a request that `took` so long to the slot's next.

        A store that lets requests wait gets only the budget of the smallest store.
        """
        budget, limit = self._cores, self._pacing.limit
        if _has_waited(took, work):
            budget = min(budget, self._pacing.core_share * _FEWEST_CORES)
        slots = max(self.slots, len(self._taken))  # Some may remain from an idle time.
        for_cores = took * slots / budget if budget else 0.0
        return max(took, for_cores, slots * work.size / limit if limit else 0.0)


def _has_waited(took: float, work: Work) -> bool:
    return work.seconds is not None and took > _BUSY_RATIO * work.seconds + _NETWORK_SECONDS


def _cores_in(metrics: str) -> float:
    found = _CORES.search(metrics)
    return max(1.0, float(found[1])) if found else _FEWEST_CORES


def _application_requests(metrics: str) -> float | None:
    """Return the number of requests that are not known to be background work, or None."""
    if not (counts := _REQUESTS.findall(metrics)):
        return None
    own = [count for source, count in counts if not _BACKGROUND.match(source)]
    return sum(map(float, own + _BULK_WORK.findall(metrics)))


def _metrics_of(services: Services) -> str | None:
    """Return a store's metrics, None if the request has timed out, or "" after another error."""
    import grpc

    try:
        metrics = services.debug.GetMetrics(GetMetricsRequest(), timeout=_METRICS_SECONDS)
    except grpc.RpcError as e:
        is_late = isinstance(e, grpc.Call) and e.code() == grpc.StatusCode.DEADLINE_EXCEEDED
        return None if is_late else ""
    return str(metrics.prometheus)
