"""Limit the share of a store's cores and disks that background reads take.

TiKV's low priority only orders a shared queue, so the client must hold its requests back. A store
has a few slots, each of which runs one request and then rests.

    an eighth of 2 cores     |work|....rest....|work|....rest....|
    an eighth of 16 cores    |work|work|work|work|work|work|work|   on each of two slots
"""

from __future__ import annotations

import heapq
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec import Struct

from bkctl.clients.tikv import Services
from bkctl.codec.proto.debug_service_pb2 import GetMetricsRequest

MOST_SLOTS = 4
_FEWEST_CORES = 2.0
_CORES = re.compile(r"^tikv_server_cpu_cores_quota (\d[\d.]*)$", re.MULTILINE)
_METRICS_SECONDS = 10.0
# A request that took longer than this has waited for other reads.
_BUSY_RATIO, _NETWORK_SECONDS = 1.25, 0.05


class Pacing(Struct, frozen=True):
    """The part of each store's cores to use, and the bytes per second that it may read.

    Without a `core_share`, a store gets one request at a time and does not rest.
    """

    core_share: float = 0.0
    limit: int | None = None


class Work(Struct):
    """What a request has cost: the bytes that TiKV read, and its processing time if known."""

    size: int = 0
    seconds: float | None = None


class StorePace:
    """Hands out the slots of one store that has `cores`; it is thread-safe."""

    def __init__(self, pacing: Pacing, cores: float) -> None:
        self._pacing, self._budget = pacing, pacing.core_share * cores
        self.slots = max(1, min(MOST_SLOTS, int(self._budget)))
        self._free = threading.Semaphore(self.slots)
        self._lock, self._rests_until = threading.Lock(), [0.0] * self.slots

    @contextmanager
    def turn(self, wait: Callable[[float], None]) -> Iterator[Work]:
        """Hold a slot during the block, which sends one request and notes its cost.

        `wait` is called with the seconds that the slot must still rest, at least once and until
        they are over. It may return early, or raise to give up.
        """
        with self._free:
            with self._lock:
                until = heapq.heappop(self._rests_until)
            try:
                while (rest := until - time.monotonic()) > 0:
                    wait(rest)
                wait(0.0)
                work, sent_at = Work(), time.monotonic()
                try:
                    yield work
                finally:
                    until = sent_at + self.period(time.monotonic() - sent_at, work)
            finally:
                with self._lock:
                    heapq.heappush(self._rests_until, until)

    def period(self, took: float, work: Work) -> float:
        """Return the seconds from the start of a request that `took` so long to the slot's next.

        A busy store gets only the budget of the smallest store.
        """
        budget, limit = self._budget, self._pacing.limit
        if work.seconds is not None and took > _BUSY_RATIO * work.seconds + _NETWORK_SECONDS:
            budget = min(budget, self._pacing.core_share * _FEWEST_CORES)
        for_cores = took * self.slots / budget if budget else 0.0
        return max(took, for_cores, self.slots * work.size / limit if limit else 0.0)


def cores_of(services: Services) -> float:
    """Return the number of cores that a store may use; assume few if it does not tell."""
    import grpc

    try:
        metrics = services.debug.GetMetrics(GetMetricsRequest(), timeout=_METRICS_SECONDS)
    except grpc.RpcError:
        return _FEWEST_CORES
    found = _CORES.search(metrics.prometheus)
    return max(1.0, float(found[1])) if found else _FEWEST_CORES
