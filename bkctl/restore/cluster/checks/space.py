"""Keeps a restore from filling the stores.

TiKV refuses uploads only when it refuses the application's writes too: at less free space than
`storage.reserve-space` or 5% of the capacity, whichever is more. Source: `calculate_reserved_space`
in TiKV's server. PD learns the free space from heartbeats, so recent writes are counted here.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress

from msgspec import Struct

from bkctl.clients.pd_http.pd_config import PdConfig
from bkctl.clients.pd_http.store_states import StoreSpace, fetch_reserve_space, fetch_store_space
from bkctl.clients.tikv import StoreClient
from bkctl.codec.text.size import format_size
from bkctl.errors import ClusterError, UsageError
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.process.deadline import RetryCause
from bkctl.process.phases import phase
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.storage.base import read_many
from bkctl.verdict.notice import Notify

# For a while, a transaction is in the Raft log, the WAL and an SST file.
LOGGED_COPIES = 3
_DEFAULT_RESERVE, _RESERVED_SHARE = 5 << 30, 0.05
# This share of a store's capacity is left to the application and to compactions. On a store that is
# nearly full already, half of its room is enough, or as much as the restore writes.
_MARGIN = 0.02
_POLL_SECONDS = 1.0
# TiKV 8.5.8 measures its disk once a minute, and sends a heartbeat every ten seconds.
_SETTLE_SECONDS = 75.0
# In that time, a script's loop may have finished this many runs like this one, up to these bytes.
_EARLIER_RUNS, _EARLIER_BYTES = 25, 8 << 30
_REMEDY = "Add stores or disk space, or select less data"


class SpaceEstimate(Struct, frozen=True):
    """The bytes that all replicas of the restored data take, and those that the stores can give.

    `free` is None if PD does not know it.
    """

    needed: int
    free: int | None
    replicas: int

    def __str__(self) -> str:
        free = "unknown" if self.free is None else format_size(self.free)
        return (
            f"about {format_size(self.needed)} are needed at a replica count of {self.replicas}, "
            f"and the stores' usable free space is {free}"
        )


class Space:
    """Compares a restore's data with the free space. Only a cluster that `is_in_use` is guarded."""

    def __init__(self, request: ClusterRequest, stores: StoreClient, *, is_in_use: bool) -> None:
        self._request, self._client, self._is_in_use = request, stores, is_in_use
        self._stores: dict[int, StoreSpace] = {}
        self._reserves: dict[int, int] = {}
        self._first_available: dict[int, int] = {}
        self._read_at, self._size = -math.inf, math.inf
        self._recent: deque[tuple[float, Counter[int]]] = deque()
        self._unreported = Counter[int]()

    def check(self, size: int, least: Callable[[], int], warn: Notify) -> SpaceEstimate:
        """Return the estimate for `size` bytes per replica, and warn if they may not fit.

        Raise UsageError if not even the `least` bytes that the data can take would fit.
        """
        self._size = size
        try:
            self._fetch()
            replicas = PdConfig(self._request.pd, self._request.tls).max_replicas()
        except UsageError as e:
            warn(
                f"cannot check the stores' free space, so it is assumed to suffice: {e}. Watch "
                "their disks during the restore"
            )
            return SpaceEstimate(size, None, 1)
        self._count(self._stores, min(size * _EARLIER_RUNS, _EARLIER_BYTES))
        # After its own start, PD calls all stores down.
        ids = [id for id, each in self._stores.items() if not each.is_leaving] or [*self._stores]
        rooms, replicas = [*map(self._room, ids)], min(len(ids), replicas)
        free = None if math.inf in rooms else int(sum(rooms))
        estimate = SpaceEstimate(size * replicas, free, replicas)

        def fits(size: int) -> bool:  # A store takes only one replica of each Region.
            return sum(min(room, size) for room in rooms) >= size * replicas

        if not fits(size):
            facts = f"{estimate}; {self._describe(min(ids, key=self._room))}. {_REMEDY}"
            if not fits(least()):
                raise UsageError(f"cannot restore: the data does not fit: {facts}")
            warn(f"the data may not fit, in which case the restore stops early: {facts}")
        return estimate

    def take(self, key: bytes, size: int) -> None:
        """Count `size` bytes for the stores of a raw user key, before they are written.

        Raise ClusterError if that would bring a store close to refusing the application's writes.
        """
        if not self._is_in_use:
            return
        ids = [each.store_id for each in self._client.region_of(key).peers]
        while self._recent and self._recent[0][0] < time.monotonic() - _SETTLE_SECONDS:
            self._unreported -= self._recent.popleft()[1]
        if time.monotonic() - self._read_at >= _POLL_SECONDS:
            self._read()
        if any(size <= self._room(each) < self._unreported[each] + size for each in ids):
            with phase("waiting for the stores to report their free space"):
                self._client.pd.wait(_SETTLE_SECONDS)
            self._recent.clear()
            self._unreported.clear()
            self._read()
        if full := [each for each in ids if self._room(each) < size]:
            raise ClusterError(
                "the restore has stopped to leave disk space for the application: "
                f"{self._describe(full[0])}",
                remedy=_REMEDY,
            )
        self._count(ids, size)

    def _count(self, ids: Iterable[int], size: int) -> None:
        self._recent.append((time.monotonic(), Counter(dict.fromkeys(ids, size))))
        self._unreported += self._recent[-1][1]

    def _read(self) -> None:
        deadline = self._client.pd.deadline(self._request.deadline)
        while True:
            try:
                return self._fetch()
            except UsageError as e:
                if not self._stores:  # PD has never answered, and `check` has warned of that.
                    self._read_at = time.monotonic() + _SETTLE_SECONDS
                    return None
                deadline.wait(RetryCause.UNREACHABLE, f"cannot read the stores' free space: {e}")

    def _fetch(self) -> None:
        self._stores = fetch_store_space(self._request.pd, self._request.tls)
        new = [
            id for id, each in self._stores.items() if each.capacity and id not in self._reserves
        ]
        self._reserves.update(zip(new, read_many(self._fetch_reserve, new), strict=True))
        self._read_at = time.monotonic()

    def _fetch_reserve(self, store_id: int) -> int:
        store = self._stores[store_id]
        if store.status_address:
            with suppress(UsageError):  # A firewall may close that port.
                return fetch_reserve_space(store, self._request.tls)
        return _DEFAULT_RESERVE if store.capacity > _DEFAULT_RESERVE else 1

    def _kept(self, store_id: int) -> float:
        capacity, reserve = self._stores[store_id].capacity, self._reserves[store_id]
        reserved = max(reserve, capacity * _RESERVED_SHARE) if reserve else 0
        first = self._first_available.setdefault(store_id, self._stores[store_id].available)
        margin = min(capacity * _MARGIN, max(self._size, (first - reserved) / 2))
        return reserved + margin * self._is_in_use

    def _room(self, store_id: int) -> float:
        store = self._stores.get(store_id)
        if store is None or not store.capacity:
            return math.inf
        return max(0, store.available - self._kept(store_id))

    def _describe(self, store_id: int) -> str:
        store = self._stores[store_id]
        return (
            f"store {store_id} at {store.address} has {format_size(store.available)} available, "
            f"and must keep {format_size(self._kept(store_id))}"
        )


def stored_size(files: Iterable[PlannedFile]) -> int:
    """Return the size of the files, of which several parts may be planned."""
    return sum({each.shown_name: each.file.size for each in files}.values())
