"""Find the stores that run, but to which this machine cannot connect, as behind a firewall.

Waiting helps with a store that has just stopped, since its Regions get new leaders. It does not
help with a blocked store. Both refuse or ignore connections, and PD lists both as Up at first. The
difference is that PD goes on receiving the heartbeats of a blocked store.
"""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.clients.pd import PdClient, StoreInfo
from bkctl.clients.pd_http.store_states import fetch_heartbeats
from bkctl.errors import ClusterError
from bkctl.verdict.notice import Notify

# TiKV's default `pd-store-heartbeat-tick-interval` is 10 seconds.
_HEARTBEAT_SECONDS, _POLL_SECONDS = 12.0, 0.5
_MOST_THREADS, _MOST_NAMED = 32, 3
_REMEDY = (
    "Allow connections from this machine to TiKV's port. With --topology, each store's "
    "manage_host is tried too"
)

Blocked = tuple[tuple[tuple[int, str], str], ...]
"""The ID and address of each blocked store, with the addresses that failed and why."""

_blocked: dict[tuple[int, str], str] = {}


def find_blocked(pd: PdClient, stores: Sequence[StoreInfo]) -> list[StoreInfo]:
    """Return those of `stores` that are blocked. This may wait for their next heartbeats."""
    suspects = _problems(pd, stores)
    for store in set(stores) - suspects.keys():
        note_reached(store)
    suspects = {each: why for each, why in suspects.items() if not is_blocked(each)}
    before = fetch_heartbeats(pd.endpoints, pd.tls) if suspects else {}
    deadline = pd.deadline(_HEARTBEAT_SECONDS)
    while waiting := [each for each in suspects if each.id in before and not is_blocked(each)]:
        now = fetch_heartbeats(pd.endpoints, pd.tls)
        suspects = _problems(pd, [each for each in waiting if each.id in now])
        for store, why in suspects.items():
            if now[store.id] > before[store.id]:
                _blocked[store.id, store.address] = why
        if not deadline.left or all(map(is_blocked, suspects)):
            break
        pd.wait(_POLL_SECONDS)
    return [each for each in stores if is_blocked(each)]


def is_blocked(store: StoreInfo) -> bool:
    """Return whether `find_blocked` has found `store` in this process."""
    return (store.id, store.address) in _blocked


def note_reached(store: StoreInfo) -> None:
    """Forget that a store was blocked, so that a later outage is waited for as usual."""
    _blocked.pop((store.id, store.address), None)


def known_blocked() -> Blocked:
    """Return what this process has found, for a worker process on this machine."""
    return tuple(_blocked.items())


def adopt_blocked(found: Blocked) -> None:
    """Take over the result of `known_blocked` from another process."""
    _blocked.update(found)


def describe_blocked(stores: Sequence[StoreInfo], loss: str = "") -> str:
    """Return a message with the addresses of blocked `stores`, their `loss` and the remedy."""
    named = [f"store {e.id} at {_blocked.get((e.id, e.address), e.address)}" for e in stores]
    if len(named) > _MOST_NAMED:
        named[_MOST_NAMED:] = [f"{len(named) - _MOST_NAMED:,} more"]
    return (
        f"this machine cannot connect to {', '.join(named)}, although PD receives "
        f"{'its' if len(stores) == 1 else 'their'} heartbeats{loss and f', so {loss}'}. {_REMEDY}"
    )


def check_stores(pd: PdClient, warn: Notify) -> None:
    """Raise ClusterError if all stores are blocked, and warn once if some are."""
    stores = [each for each in pd.stores() if not each.is_tiflash]
    known = set(filter(is_blocked, stores))
    blocked = find_blocked(pd, stores)
    if blocked and len(blocked) == len(stores):
        raise ClusterError(describe_blocked(blocked))
    if not known.issuperset(blocked):
        warn(describe_blocked(blocked, "the command fails if it needs a replica there"))


def _problems(pd: PdClient, stores: Sequence[StoreInfo]) -> dict[StoreInfo, str]:
    with pd.threads(_MOST_THREADS, "blocked") as threads:
        problems = list(threads.map(pd.connection_problem, stores))
    return {store: why for store, why in zip(stores, problems, strict=True) if why}
