"""Find the stores that their cluster has removed, where the Region records alone do not show it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from bkctl.errors import ClusterError, UsageError
from bkctl.process.deadline import ELECTION_SECONDS
from bkctl.raft.histories import Disk, OldDisk, OldDisksError, RivalHistoriesError
from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.source.locks import WITHOUT_PD

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.locks import OnlineCluster

_PD_SECONDS, _OPTIONAL_SECONDS = ELECTION_SECONDS, 3.0


def refuse_removed(stores: Stores, cluster: OnlineCluster | None, *, has_old: bool) -> None:
    """Raise OldDisksError if the cluster has removed some of the open `stores`.

    `has_old` means that other stores were already left out as old. Raise UsageError if PD has
    removed all of the stores, and ClusterError if only PD can tell, and it has stopped answering.
    """
    disks = stores.disks
    if has_old and isinstance(stores, SalvagedStores) and stores.elected:
        # These stores have lost their Region records, so they were not compared.
        voters = _voters(stores, disks[: stores.elected])
        unneeded = [e for e in disks[stores.elected :] if e.ident.store_id not in {0, *voters}]
        if unneeded:
            reason = "it may predate the unsafe recovery, and no Region has a voter on it"
            raise OldDisksError([OldDisk(each, reason) for each in unneeded])
    surveys = filter(None, (source.replica_statuses for source in stores.sources))
    if cluster is not None and not all(any(e.is_proved for e in own) for own in surveys):
        _refuse_by_pd(disks, cluster, stores)


def settle_by_pd(error: RivalHistoriesError, cluster: OnlineCluster | None) -> None:
    """Raise OldDisksError if PD has removed some of the stores whose histories differ."""
    if cluster is not None:
        _refuse_by_pd(error.disks, cluster, None)


def _refuse_by_pd(disks: Sequence[Disk], cluster: OnlineCluster, stores: Stores | None) -> None:
    from bkctl.clients.pd import PdClient

    # A PD that gave no timestamp has caused a warning. A running store's records are current.
    is_needed = cluster.settled is not None and not (
        cluster.seen_running or cluster.seen_members or any(each.is_live for each in disks)
    )
    seconds = _PD_SECONDS if is_needed else _OPTIONAL_SECONDS
    try:
        with PdClient(cluster.pd, cluster.tls, seconds=seconds) as pd:
            is_tombstone = pd.tombstone_states()
    except (ClusterError, UsageError) as e:
        if is_needed:
            raise ClusterError(
                f"cannot check that PD has not removed these stopped stores: {e}", remedy=WITHOUT_PD
            ) from None
        return  # PD can have stopped with the stores, whose records must then suffice.
    own = [each for each in disks if each.ident.cluster_id == pd.cluster_id]
    members = [each for each in own if is_tombstone.get(each.ident.store_id) is False]
    # PD forgets a tombstone store after some time. After pd-recover, it knows no store at first.
    needed = set() if stores is None else _voters(stores, members)
    old = [
        OldDisk(each, "PD has removed it from the cluster, so its data is outdated")
        for each in own
        if is_tombstone.get(
            each.ident.store_id,
            bool(members) and not each.is_live and each.ident.store_id not in needed,
        )
    ]
    if len(old) == len(disks):
        raise UsageError(f"{old[0]}; to read what is left on it, use --db without --pd")
    if old:
        raise OldDisksError(old)
    cluster.seen_members.update(each.ident.store_id for each in disks)


def _voters(stores: Stores, disks: Sequence[Disk]) -> set[int]:
    """Return the IDs of the stores with a voter of any Region on `disks`."""
    idents = {each.ident for each in disks}
    return {
        store_id
        for source in stores.sources
        if source.ident in idents
        for status in source.replica_statuses
        if not status.is_gone
        for store_id in (*status.voters, *status.outgoing)
    }
