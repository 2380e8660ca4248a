"""Limit the share of a store's cores and disks that background reads take.

TiKV's low priority only orders a shared queue, so the client must hold its requests back. A store
has a few slots, each of which runs one request and then rests.

    an eighth of 2 cores     |work|....rest....|work|....rest....|
    an eighth of 16 cores    |work|work|work|work|work|work|work|   on each of two slots

A store gets more while no application uses the cluster. The delay of our own requests cannot show
that, because an application's slowest requests suffer long before TiKV's read pool is full.

Source: metrics.rs in TiKV's server, sst_importer, backup and external_storage, and client-go's
request_source.go.
"""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from msgspec import Struct, field

from bkctl.clients.tikv import Services
from bkctl.codec.proto.debug_service_pb2 import GetMetricsRequest
from bkctl.process.host.capacity import backup_threads

MOST_SLOTS = 4
_FEWEST_CORES = 2.0
_NUMBER = r" (\d[\d.e+]*)\n"
_CORES = re.compile(r"tikv_server_cpu_cores_quota" + _NUMBER)
_REQUESTS = re.compile(r'tikv_grpc_request_source_counter_vec\{source="(.*)"\}' + _NUMBER)
# TiDB's own work, which may follow the kind of read, such as "retry_leader_"; and bkctl's.
_BACKGROUND = re.compile(r"(?:(?!external_)[a-z]+_)*internal(?:_|$)|external_bkctl")
# Imports, which include restores and ADD INDEX, and br's backups use other services than those.
_IMPORTS = re.compile(r"tikv_import_rpc_duration_count\S*" + _NUMBER)
_BACKUP_FILES = re.compile(r"tikv_backup_range_size_bytes_count\S*" + _NUMBER)
# Each backup request opens its storage. That of bkctl's requests is "noop".
_STORAGES = re.compile(r'tikv_external_storage_create_seconds_count\{type="(.*)"\}' + _NUMBER)
# For so long after one of bkctl's backup requests, new files can be its own.
_OWN_FILES_SECONDS = 60.0
# A manual compaction holds the only thread that serves metrics, and TiKV keeps even a request that
# was given up in its queue. So a late request stays open, and no other follows it.
_LATE_SECONDS, _OPEN_SECONDS = 5.0, 86400.0
# About once a second, each of TiKV's threads publishes the count of one source.
_WATCH_SECONDS, _FIRST_QUIET_SECONDS, _QUIET_SECONDS = 1.0, 3.0, 30.0
# A store's metrics take megabytes, so each store of a large cluster is read less often.
_MOST_READS_PER_SECOND = 4
# A request that TiKV has queued for longer than this has waited for other reads.
_BUSY_RATIO, _BUSY_SECONDS = 0.25, 0.05
# To see an answer, a thread waits for the GIL about four times, for 5 ms each.
_MOST_OWN_SECONDS = 0.02
# About the most bytes of SST files that one of TiKV's threads scans in a second.
_SCAN_RATE = 256 << 20


class Pacing(Struct, frozen=True):
    """The part of each store's cores to use, and the bytes per second that it may read.

    `idle_share` applies while no application runs, and is at least two cores, if there are two.
    Without a `core_share`, a store gets one request at a time and does not rest.
    """

    core_share: float = 0.0
    limit: int | None = None
    idle_share: float = 0.0


class Work(Struct):
    """What a request has cost: the bytes that TiKV read, and its own times if it reports them.

    A backup request has `scanned_ranges`, each of which can take a thread. Its answer shows only
    the changes, and not the older records that TiKV has passed over, so its time stands for those.
    """

    size: int = 0
    seconds: float | None = None
    queued_seconds: float = 0.0
    scanned_ranges: int = 0

    @property
    def has_waited(self) -> bool:
        """Whether the request had to wait for other reads."""
        return self.queued_seconds > _BUSY_RATIO * (self.seconds or 0.0) + _BUSY_SECONDS


class _Counts(Struct, frozen=True):
    """A store's requests that are not background work, backup files, and backups to `noop`."""

    requests: float
    files: float
    noops: float


class _Load(Struct):
    """What is known about a store. `is_asked` while a request for metrics may be in its queue."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    was_tried: threading.Event = field(default_factory=threading.Event)
    is_asked: bool = False
    asked_at: float = -math.inf
    read_at: float = -math.inf
    counts: _Counts | None = None
    cores: float = _FEWEST_CORES
    unknown_until: float = math.inf
    application_at: float = -math.inf
    noop_at: float = -math.inf

    def note(self, metrics: str) -> None:
        """Take in the store's metrics, which are empty after an error."""
        now, before, counts = time.monotonic(), self.counts, _counts_in(metrics)
        if found := _CORES.search(metrics):
            self.cores = max(1.0, float(found[1]))
        if before is None:
            self.unknown_until = now + _FIRST_QUIET_SECONDS
        elif counts is not None:
            if counts.noops != before.noops:
                self.noop_at = now
            runs_br = counts.files != before.files and now > self.noop_at + _OWN_FILES_SECONDS
            if runs_br or counts.requests != before.requests:
                self.application_at = now
        self.counts, self.read_at = counts, now


StoreLoads = dict[int, _Load]
"""What a command has learned about the stores, by store ID."""


class Applications:
    """Watches the stores' counts of requests for a sign of an application; it is thread-safe.

    A request to one store counts for all, because its writes wait for the followers too. The phases
    of a command have their own connections and instances, and share the `loads`.

    A caller waits only for the first metrics of its own store, so a hung store delays no other.
    """

    def __init__(self, loads: StoreLoads | None = None) -> None:
        self._loads = {} if loads is None else loads
        self._services: dict[int, Services] = {}

    def cores_of(self, store_id: int, services: Services) -> float:
        """Return the number of cores that a store may use; assume few until it tells."""
        return self._watch(store_id, services).cores

    def are_absent(self, store_id: int, services: Services) -> bool | None:
        """Return whether this store and all earlier ones are idle, or None if it is too early.

        Its metrics are requested if they are due, and so are the oldest, because their store may
        get no more requests from us.
        """
        self._watch(store_id, services)
        loads = {each: self._loads[each] for each in [*self._services]}
        if free := [each for each, load in loads.items() if not load.is_asked]:
            self._ask_if_due(min(free, key=lambda each: loads[each].read_at))
        quiet_at, late_at = self._quiet_at(), time.monotonic() - _LATE_SECONDS
        for load in loads.values():
            is_late = load.is_asked and load.asked_at <= late_at
            if is_late or load.counts is None or load.read_at < quiet_at:
                return False
        return all(load.read_at >= load.unknown_until for load in loads.values()) or None

    def _quiet_at(self) -> float:
        return max(load.application_at for load in [*self._loads.values()]) + _QUIET_SECONDS

    def _watch(self, store_id: int, services: Services) -> _Load:
        load = self._loads.get(store_id) or self._loads.setdefault(store_id, _Load())
        self._services[store_id] = services
        self._ask_if_due(store_id)
        load.was_tried.wait(load.asked_at + _LATE_SECONDS - time.monotonic())
        return load

    def _ask_if_due(self, store_id: int) -> None:
        load, now = self._loads[store_id], time.monotonic()
        is_settled = load.counts is None or now < self._quiet_at()
        watch_seconds = max(_WATCH_SECONDS, len(self._services) / _MOST_READS_PER_SECOND)
        pause = max(watch_seconds, _QUIET_SECONDS * is_settled)
        with load.lock:
            if load.is_asked or now < load.read_at + pause:
                return
            load.asked_at, load.is_asked = now, True
        rpc = self._services[store_id].debug.GetMetrics
        call = rpc.future(GetMetricsRequest(), timeout=_OPEN_SECONDS)
        call.add_done_callback(partial(_end_request, load))


def _end_request(load: _Load, call: Any) -> None:
    """Note the end of a request for metrics. The end of a phase cancels its open requests."""
    code = call.code().name
    if code == "CANCELLED":
        load.is_asked = time.monotonic() >= load.asked_at + _LATE_SECONDS
    else:
        load.note(call.result().prometheus if code == "OK" else "")
        load.is_asked = code == "DEADLINE_EXCEEDED"
    load.was_tried.set()


class StorePace:
    """Hands out the slots of one store that has `cores`; it is thread-safe.

    While `is_idle` is None, the store gets one core of two or more, so that a short job need not
    wait for the answer.
    """

    def __init__(self, pacing: Pacing, cores: float) -> None:
        self._pacing, self.cores = pacing, cores
        self.is_idle: bool | None = False
        self._news, self._has_waited = threading.Condition(), False
        self._last = [(-math.inf, 0.0, Work())] * MOST_SLOTS
        self._taken: set[int] = set()

    @property
    def slots(self) -> int:
        """The number of requests that may run at once."""
        return max(1, min(MOST_SLOTS, int(self._cores)))

    @property
    def _cores(self) -> float:
        pacing, cores = self._pacing, self.cores
        budget = pacing.core_share * cores
        if not pacing.idle_share or self.is_idle is False or self._has_waited:
            return budget
        if self.is_idle is None:
            return max(budget, min(1.0, cores / 2))
        return max(budget, pacing.idle_share * cores, min(2.0, cores))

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
            self._taken.add(slot := min(free, key=self._rest_of))
        try:
            while (rest := self._rest_of(slot)) > 0:
                wait(rest)
            wait(0.0)
            work, sent_at, used = Work(), time.monotonic(), time.process_time()
            try:
                yield work
            finally:
                # The other threads have held the GIL at most for as long as they have run.
                took, own = time.monotonic() - sent_at, time.process_time() - used
                if work.seconds is None:
                    took -= min(took, own, _MOST_OWN_SECONDS)
                else:  # TiKV does not report the wait for its gRPC threads.
                    work.queued_seconds = max(work.queued_seconds, took - own - work.seconds)
                    self._has_waited = work.has_waited
                self._last[slot] = sent_at, took, work
        finally:
            with self._news:
                self._taken.remove(slot)
                self._news.notify(MOST_SLOTS)

    def _rest_of(self, slot: int) -> float:
        """Return the seconds that a slot must still rest, by what is now known about the store."""
        sent_at, took, work = self._last[slot]
        return sent_at + self.period(took, work) - time.monotonic()

    def period(self, took: float, work: Work) -> float:
        """Return the seconds from the start of a request that `took` so long to the slot's next.

        TiKV's own times count if it reports them. A store that lets requests wait gets only the
        budget of the smallest store.
        """
        budget, limit = self._cores, self._pacing.limit
        if work.has_waited:
            budget = min(budget, self._pacing.core_share * _FEWEST_CORES)
        slots = max(self.slots, len(self._taken))  # Some may remain from an idle time.
        seconds = took if work.seconds is None else min(took, work.seconds + work.queued_seconds)
        size: float = work.size
        if work.scanned_ranges:
            seconds *= min(work.scanned_ranges, backup_threads(self.cores))
            size = max(size, seconds * _SCAN_RATE)
        for_cores = seconds * slots / budget if budget else 0.0
        return max(took, for_cores, slots * size / limit if limit else 0.0)


def _counts_in(metrics: str) -> _Counts | None:
    """Return the counts in a store's metrics, or None if it does not count requests by source."""
    if not (sources := _REQUESTS.findall(metrics)):
        return None
    requests = [count for source, count in sources if not _BACKGROUND.match(source)]
    storages = dict(_STORAGES.findall(metrics))
    noops = float(storages.pop("noop", 0))
    requests += [*_IMPORTS.findall(metrics), *storages.values()]
    files = sum(map(float, _BACKUP_FILES.findall(metrics)))
    return _Counts(sum(map(float, requests)), files, noops)
