"""Find the ways to start a cluster again that need no restore.

**PD's data is lost.** `pd-recover` gives a new PD the old cluster ID, and the ID after which it
allocates. Regions, peers and stores share one sequence of IDs, and reusing one corrupts the
cluster. PD also hands out IDs that never reach these stores, so a margin is added; IDs have 64
bits, so a wide one costs nothing. PD's TSO is not recovered: it starts at its host's clock.

**One store is damaged.** The cluster can do without it if the other stores elect a leader for every
Region. That is what replica selection does, including the membership changes that are only in the
Raft logs. So the store can be removed if a backup plan for the other stores is complete.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from bkctl.codec.tso import compose, is_in_future, physical_ms
from bkctl.doctor.diagnosis import Diagnosis, Rescue
from bkctl.doctor.store_check import StoreCheck
from bkctl.doctor.trial import Trial

_MARGIN = 100_000_000  # what pd-recover adds to the last ID of a surviving PD member
_MARGIN_FOR_UNREAD_STORES = 10_000_000_000
_TSO_MARGIN_MS = 60_000


class PdAccess(Struct, frozen=True):
    """PD's URLs, and the CA, certificate and key files, as TiKV last used them; () if unknown."""

    urls: tuple[str, ...] = ()
    tls_files: tuple[str, ...] = ()


class PdRecovery(Struct, frozen=True):
    """The values for `pd-recover`.

    - `highest_id`: the highest ID that the stores know of, which `alloc_id` exceeds by a margin.
    - `newest_ts`: the newest commit, which the new PD's TSO must exceed, or 0 if unknown.
    - `reset_ts`: the TSO to move PD to, because that commit is in the future; otherwise 0.
    """

    cluster_id: int
    alloc_id: int
    highest_id: int
    newest_ts: int = 0
    reset_ts: int = 0


class StoreRemoval(Struct, frozen=True):
    """The damaged store that the cluster can do without.

    `needs_new_store` is whether too few stores would remain for all replicas. PD then refuses the
    removal until another store has joined.
    """

    store_id: int
    path: Path
    needs_new_store: bool


class Restart(Struct, frozen=True):
    """The ways to restart a cluster without a restore; each is None unless known to be safe."""

    pd: PdAccess = PdAccess()
    pd_recovery: PdRecovery | None = None
    removal: StoreRemoval | None = None


def find_restart(diagnosis: Diagnosis, try_out: Callable[[Rescue], Trial]) -> Restart:
    """Return the ways to restart the cluster without a restore; `try_out` runs a trial backup."""
    return Restart(_pd_access(diagnosis), _pd_recovery(diagnosis), _removal(diagnosis, try_out))


def _pd_access(diagnosis: Diagnosis) -> PdAccess:
    known = [store for store in diagnosis.stores if store.cluster.pd_endpoints]
    if not known:
        return PdAccess()
    facts = max(known, key=lambda store: store.written_at).cluster
    scheme = "https" if facts.tls_files else "http"
    urls = (f"{scheme}://{each.rpartition('://')[2]}" for each in facts.pd_endpoints)
    return PdAccess(tuple(urls), facts.tls_files)


def _pd_recovery(diagnosis: Diagnosis) -> PdRecovery | None:
    stores = diagnosis.stores
    clusters = {store.ident.cluster_id for store in stores if store.ident} - {0}
    highest = max(store.cluster.highest_id for store in stores)
    if len(clusters) != 1 or not highest:
        return None
    voters = {store_id for store in diagnosis.current for store_id in store.cluster.voters}
    has_read_all = diagnosis.is_well and voters and voters <= set(map(_store_id, stores))
    alloc_id = highest + (_MARGIN if has_read_all else _MARGIN_FOR_UNREAD_STORES)
    newest_ts, reset_ts = diagnosis.trial.newest_ts, 0
    if is_in_future(newest_ts, time.time()):
        reset_ts = compose(physical_ms(newest_ts) + _TSO_MARGIN_MS)
    return PdRecovery(clusters.pop(), alloc_id, highest, newest_ts, reset_ts)


def _removal(diagnosis: Diagnosis, try_out: Callable[[Rescue], Trial]) -> StoreRemoval | None:
    intact = tuple(store for store in diagnosis.current if store.state == "ok")
    others = [store for store in diagnosis.current if store.state != "ok"]
    rescue, trial = diagnosis.rescue, diagnosis.trial
    if len(others) != 1 or len(intact) < 2 or rescue is None or not trial.is_complete:
        return None
    damaged = others[0]
    if damaged.error and not damaged.is_corrupt:
        return None  # With a wrong path or key, or without permission, the store may be intact.
    if rescue.stores != intact or rescue.skips_damaged:
        trial = try_out(Rescue(intact, is_raw=rescue.is_raw, plans_only=True))
    if not trial.regions or trial.without_quorum or not trial.is_complete:
        return None
    unseen = trial.voters - set(map(_store_id, intact))
    store_id = _store_id(damaged) or min(unseen, default=0)
    if not store_id or unseen - {store_id}:
        return None
    return StoreRemoval(store_id, damaged.options.path, len(intact) < trial.most_voters)


def _store_id(store: StoreCheck) -> int:
    return store.ident.store_id if store.ident else 0
