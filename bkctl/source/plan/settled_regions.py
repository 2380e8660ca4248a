"""Find the Regions whose backup is complete at its end timestamp because a TSO was settled.

Every commit up to a settled TSO is in the Raft logs of a quorum (`bkctl.clients.settled_tso`). Only
running stores count for that quorum, because a stopped store may be an old copy. A replica that was
proved to be current after the TSO was settled has these commits too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.raft.replica_choice import Choice
    from bkctl.source.model.context import Reading, ReadPlan


def settled_regions(reading: Reading, read: ReadPlan) -> frozenset[int]:
    """Return the IDs of the Regions that have no commits in flight at the end timestamp."""
    cluster, stores = reading.request.cluster, reading.stores
    settled = None if cluster is None else cluster.settled
    if (
        settled is None
        or settled.cluster_id != stores.ident.cluster_id
        or settled.ts < reading.scope.end_ts
    ):
        return frozenset()
    if reading.running_quorums is not None:
        return reading.running_quorums
    running = {source.ident.store_id for source in stores.sources if source.is_live}
    if reading.is_part:
        planned = (*read.plan.ranges, *read.plan.unchanged) if running else ()
        return frozenset(brange.region.id for brange in planned)
    if stores.choices is not None:
        return running_quorums(stores.choices, running)
    return frozenset(
        each.region_id
        for each in stores.replica_statuses
        if each.is_proved or _has_quorum(each, running)
    )


def running_quorums(choices: Mapping[int, Choice], running: Collection[int]) -> frozenset[int]:
    """Return the IDs of the Regions that have a quorum on the stores with the IDs `running`."""
    return frozenset(
        region_id
        for region_id, choice in choices.items()
        if choice.proved or (choice.has_majority and _has_quorum(choice.config, running))
    )


def _has_quorum(config: ReplicaStatus, running: Collection[int]) -> bool:
    return all(
        2 * sum(voter in running for voter in voters) > len(voters)
        for voters in (config.voters, config.outgoing or config.voters)
    )
