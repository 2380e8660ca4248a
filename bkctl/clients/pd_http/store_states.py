"""Ask PD's HTTP API which stores send no heartbeats or are being scaled in, and for their space.

    GET <pd>/pd/api/v1/stores
    {"stores": [{"store": {"id": 1, "state_name": "Up"}, "status": {"leader_count": 7}}]}

A store is Disconnected after 20 seconds without a heartbeat, and Down after max-store-down-time.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection
from contextlib import closing

import msgspec
from msgspec import Struct

from bkctl.clients.connections.channels import Channels
from bkctl.clients.pd_http.pd_server import as_struct, ask_pd
from bkctl.errors import UsageError
from bkctl.security import Tls

_ANSWER_SECONDS = 2.0
_DISCONNECTED_NS = 20 * 10**9
_STARTING_SECONDS = 30


class _Label(Struct):
    key: str = ""
    value: str = ""


class _Store(Struct):
    id: int
    state_name: str
    address: str = ""
    status_address: str = ""
    labels: tuple[_Label, ...] = ()
    start_timestamp: int = 0
    last_heartbeat: int = 0


class _Status(Struct):
    leader_count: int = 0
    region_count: int = 0
    capacity: str = "0"
    available: str = "0"


class _ListedStore(Struct):
    store: _Store
    status: _Status


class _Listing(Struct):
    stores: tuple[_ListedStore, ...]


class StoreStates(Struct, frozen=True):
    """The stores that PD reports as stopped or being scaled in. By default, all are running.

    - `leaderless`: the IDs of the stores that send no heartbeats and lead no Region.
    - `are_all_stopped`: whether no TiKV store sends heartbeats.
    - `draining`: the addresses of the stores that are being scaled in and still have replicas.
    - `doubtful`: the addresses of the stores from which PD has no recent heartbeat, by ID.
    - `started_at`: when each store was last started, by ID.

    `draining` and `started_at` are None if PD does not answer.
    """

    leaderless: frozenset[int] = frozenset()
    are_all_stopped: bool = False
    draining: frozenset[str] | None = None
    doubtful: dict[int, str] = msgspec.field(default_factory=dict)
    started_at: dict[int, int] | None = None


def fetch_store_states(urls: str, tls: Tls | None) -> StoreStates:
    """Fetch the stores' states from PD. If the request fails, assume that all are running."""
    try:
        return ask_pd(urls, "/pd/api/v1/stores", read_store_states, tls)
    except UsageError:
        return StoreStates()


def fetch_heartbeats(urls: str, tls: Tls | None) -> dict[int, int]:
    """Return the time of each running store's last heartbeat by ID, or {} if PD does not answer.

    A store that is starting is left out, because it sends heartbeats before it opens its port.
    """
    try:
        listed = ask_pd(urls, "/pd/api/v1/stores", _entries, tls)
    except UsageError:
        return {}
    return {
        store.id: store.last_heartbeat
        for store in (each.store for each in listed)
        if store.state_name == "Up"
        and store.last_heartbeat > (store.start_timestamp + _STARTING_SECONDS) * 10**9
    }


def describe_stores(urls: str, tls: Tls | None, states: Collection[str]) -> list[str]:
    """Describe each store that has replicas, is in one of `states`, and does not answer.

    After a start, PD calls a store down until its first heartbeat. Return [] if PD does not answer.
    """
    try:
        listed = ask_pd(urls, "/pd/api/v1/stores", _entries, tls)
    except UsageError:
        return []
    with closing(Channels(tls)) as channels:
        return [
            f"store {each.store.id} at {each.store.address} is {each.store.state_name}"
            for each in listed
            if each.store.state_name in states
            and each.status.region_count
            and not channels.answers(each.store.address, _ANSWER_SECONDS)
        ]


class StoreSpace(Struct, frozen=True):
    """A store's disk space in bytes, as of its last heartbeat. `capacity` is 0 before the first."""

    address: str
    status_address: str
    capacity: int
    available: int
    is_leaving: bool = False
    """Whether the store is being scaled in or is down, so that PD gives it no new replicas."""


def fetch_store_space(urls: str, tls: Tls | None) -> dict[int, StoreSpace]:
    """Return the space of each TiKV store by ID; raise UsageError if PD does not answer."""
    return {
        each.store.id: StoreSpace(
            each.store.address,
            each.store.status_address,
            read_size(each.status.capacity),
            read_size(each.status.available),
            each.store.state_name in ("Offline", "Down"),
        )
        for each in ask_pd(urls, "/pd/api/v1/stores", _entries, tls)
        if each.store.state_name != "Tombstone" and not any(map(_is_tiflash, each.store.labels))
    }


class _Storage(Struct, rename="kebab"):
    reserve_space: str


class _TikvConfig(Struct):
    storage: _Storage


def fetch_reserve_space(store: StoreSpace, tls: Tls | None) -> int:
    """Return a store's `storage.reserve-space`; raise UsageError if its status port is silent."""
    config = ask_pd(store.status_address, "/config", as_struct(_TikvConfig), tls)
    return read_size(config.storage.reserve_space)


def read_size(text: str) -> int:
    """Parse a size as PD and TiKV print it, such as `1.719TiB`; their units are all binary."""
    if (found := re.fullmatch(r"(\d+(?:\.\d+)?) ?([KMGTPE]?)i?B?", text)) is None:
        raise UsageError(f"the cluster reports the size {text[:40]!a}, which is not valid")
    return int(float(found[1]) * (1 << 10 * " KMGTPE".index(found[2])))


def _entries(document: object) -> tuple[_ListedStore, ...]:
    try:
        return msgspec.convert(document, _Listing).stores
    except msgspec.ValidationError as e:
        raise ValueError(f"the response is not a list of stores: {e}") from None


def read_store_states(document: object) -> StoreStates:
    """Interpret PD's list of stores; raise ValueError if `document` is something else."""
    tikv = [each for each in _entries(document) if not any(map(_is_tiflash, each.store.labels))]
    silent = [each for each in tikv if each.store.state_name in ("Disconnected", "Down")]
    # A store that is being scaled in is "Offline" whether or not it runs.
    beats = (each.store.last_heartbeat for each in tikv if each.store.state_name == "Up")
    recent = (max(beats, default=0) or time.time_ns()) - _DISCONNECTED_NS
    left = [e for e in tikv if e.store.state_name == "Offline" and e.store.last_heartbeat < recent]
    return StoreStates(
        frozenset(
            each.store.id
            for each in silent
            if each.store.state_name == "Down" or not each.status.leader_count
        ),
        are_all_stopped=bool(tikv) and len(silent) == len(tikv),
        draining=frozenset(
            each.store.address
            for each in tikv
            if each.store.state_name == "Offline" and each.status.region_count
        ),
        doubtful={each.store.id: each.store.address for each in (*silent, *left)},
        started_at={each.store.id: each.store.start_timestamp for each in tikv},
    )


def _is_tiflash(label: _Label) -> bool:
    return label.key == "engine" and label.value.startswith("tiflash")
