"""Name the stores of a cluster that a backup did not read, or whose TiKV was stopped or hung."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from bkctl.clients.health.outage import Outage, find_hung_stores, outage_among
from bkctl.keys import KeyRange

if TYPE_CHECKING:
    from bkctl.raft.histories import OldDisk
    from bkctl.raft.replica_choice import Choice
    from bkctl.raft.stores import Stores
    from bkctl.source.locks import OnlineCluster
    from bkctl.source.model.context import Reading, ReadPlan


def describe_absent_stores(
    choices: Mapping[int, Choice], read: Collection[int], old: Collection[OldDisk] = ()
) -> tuple[str, ...]:
    """Return a note that names the stores that have voters but were not read, if there are any.

    `choices` has the selected replica by Region ID. `read` has the IDs of the stores read. The
    `old` disks can still have voters, but must not be included.
    """
    if not (absent := absent_stores(choices, {*read, *(e.disk.ident.store_id for e in old)})):
        return ()
    names = ", ".join(map(str, absent))
    subject = f"store {names} was" if len(absent) == 1 else f"stores {names} were"
    return (
        f"{subject} not read, so the backup uses only the replicas on the other stores; include "
        "every store that still works, unless `bkctl doctor` has left it out",
    )


def absent_stores(choices: Mapping[int, Choice], read: Collection[int]) -> list[int]:
    """Return the IDs of the stores that have voters but are not among those `read`."""
    configs = (each.config for each in choices.values() if each.config.state != "tombstone")
    return sorted({e for own in configs for e in (*own.voters, *own.outgoing) if e not in read})


def describe_stopped_stores(is_live: Mapping[int, bool]) -> tuple[str, ...]:
    """Return a warning for each stopped store, unless all stores are stopped.

    `is_live` maps each store ID to whether its TiKV is running.
    """
    if not any(is_live.values()):
        return ()
    return tuple(
        f"TiKV is not running on store {store_id}, although it runs on other stores of the "
        "cluster; start it, or remove the store"
        for store_id in sorted(is_live)
        if not is_live[store_id]
    )


def describe_hung_stores(
    is_live: Mapping[int, bool], cluster: OnlineCluster | None
) -> tuple[str, ...]:
    """Return a warning for each store whose TiKV runs but does not answer; only PD can tell."""
    running = {store_id for store_id in is_live if is_live[store_id]}
    # Without a settled TSO, PD may be down, and asking it again would only delay the backup.
    if cluster is None or cluster.settled is None or not running:
        return ()
    return tuple(
        f"TiKV is running on store {store_id}, but answers neither PD nor this machine. Unless it "
        "is just starting, it hangs; check its host and disk, and restart it"
        for store_id in sorted(find_hung_stores(cluster.pd, cluster.tls, running))
    )


def absent_store_notes(stores: Stores) -> tuple[str, ...]:
    """Return a note on the cluster's stores that were not opened; none for a single store."""
    if stores.choices is None or len(stores.sources) + len(stores.old_disks) == 1:
        return ()
    read = {each.ident.store_id for each in stores.sources}
    return describe_absent_stores(stores.choices, read, stores.old_disks)


def absent_store_warnings(stores: Stores) -> tuple[str, ...]:
    """Return `absent_store_notes`, unless other warnings have accounted for that many stores."""
    absent = absent_stores(stores.choices or {}, {each.ident.store_id for each in stores.sources})
    return absent_store_notes(stores) if len(absent) > stores.reported_absent else ()


def unmapped_minority(reading: Reading, read: ReadPlan) -> tuple[int, ...]:
    """Return the Regions with several voters that are read from one store, by a map without peers.

    Neither a quorum nor a leader then shows that the store has their acknowledged writes.
    """
    if reading.stores.choices is not None or any(e.region.peers for e in read.plan.ranges):
        return ()
    shared = {each.region_id for each in reading.stores.replica_statuses if len(each.voters) > 1}
    return tuple(each.region_id for each in read.replicas if each.region_id in shared)


def outage_of_stores(stores: Stores) -> Outage | None:
    """Return the Regions that the stopped ones of `stores` keep from serving, if others run."""
    down = {each.ident.store_id for each in stores.sources if not each.is_live}
    if not 0 < len(down) < len(stores.sources) or not (stores.choices and stores.regions):
        return None
    configs = ((each, stores.choices[each.id].config) for each in stores.regions.region_map.regions)
    return outage_among(
        ((KeyRange(e.start_key, e.end_key), (own.voters, own.outgoing)) for e, own in configs), down
    )


def find_outage(reading: Reading) -> Outage | None:
    """Return the Regions whose locks nobody resolves, by PD or else by the stores."""
    cluster = reading.request.cluster
    return outage_of_stores(reading.stores) if cluster is None else cluster.outage()
