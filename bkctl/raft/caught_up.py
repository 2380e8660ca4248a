"""Accept a replica without a quorum if it is as current as one that a quorum selected earlier.

The replica that a quorum selected had every write that was acknowledged by then. So has any replica
that has since applied committed entries up to that replica's last index, or a later split or merge
of the same keys. A read at a timestamp before the first snapshots needs no other writes, except for
those that end its locks, and a lock stays in a replica until they are applied.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import attrgetter

from msgspec.structs import replace

from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.regions import ClusterRegions
from bkctl.raft.replica_choice import Choice


def accept_caught_up(
    choices: Mapping[int, Choice], earlier: Mapping[int, Choice], regions: ClusterRegions
) -> dict[int, Choice]:
    """Return `choices`, waiving the Raft quorum for replicas that are known to be current enough.

    `choices` has the replica selected for each Region ID from new store snapshots. `earlier` is the
    selection from the first snapshots, and `regions` is its Region map. A replica needs no quorum
    if it is at least as current as the replicas that `earlier` selected for its keys.

    Replicas without a quorum in `choices` must have applied only committed entries.
    """
    selected = [
        best.replica_status
        for region in regions.region_map.regions
        if region.id not in regions.refused and (best := earlier[region.id].best) is not None
    ]
    return {
        region_id: replace(choice, lacking="")
        if choice.lacking
        and choice.best is not None
        and _has_caught_up(choice.best.replica_status, selected)
        else choice
        for region_id, choice in choices.items()
    }


def _has_caught_up(new: ReplicaStatus, selected: Sequence[ReplicaStatus]) -> bool:
    """Return whether the replica `new` has all writes of the `selected` replicas in its key range.

    `selected` must be sorted by start key. The result is False if they do not cover that range.
    """
    key = new.start_key
    first = bisect_right(selected, key, key=attrgetter("start_key")) - 1
    for number in range(max(0, first), len(selected)):
        old = selected[number]
        if old.start_key > key or (old.end_key and old.end_key <= key):
            return False
        is_same = (new.region_id, new.version) == (old.region_id, old.version)
        has_entries = is_same and new.applied_to >= max(old.last_index, old.applied_to)
        if not (has_entries or new.version > old.version):
            return False
        key = old.end_key
        if not key or (new.end_key and new.end_key <= key):
            return True
    return False
