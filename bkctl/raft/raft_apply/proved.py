"""Recognize the replicas in a store snapshot that a running cluster has proved to be current.

A replica has every acknowledged write if it has applied its Region's target index. So has any
replica of the same keys at a higher epoch version, because that split or merge is later in the Raft
log. TiKV writes the applied index with or after the data, except while it applies a Raft snapshot.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import attrgetter

from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.raft.raft_apply.replica_status import Completeness, ReplicaStatus
from bkctl.store.datadir.proof import Proof, RegionTarget


class ProvedKeys:
    """The key ranges and epoch versions of replicas that a running cluster confirmed as current."""

    def __init__(self, replicas: Iterable[RegionTarget | ReplicaStatus]) -> None:
        self._sorted = sorted(replicas, key=attrgetter("start_key"))
        # Ranges of different versions overlap, so each position has the furthest end up to it.
        self._ends: list[tuple[bool, bytes]] = []
        for each in self._sorted:
            self._ends.append(max((not each.end_key, each.end_key), *self._ends[-1:], (False, b"")))

    def precede(self, status: ReplicaStatus) -> bool:
        """Return whether the replica `status` resulted from a split or merge of current replicas.

        It did if all of its keys are covered by replicas that the cluster confirmed as current and
        that have a lower epoch version.
        """
        key = status.start_key
        for each in self._overlapping(status):
            if each.version < status.version and each.start_key <= key:
                if not each.end_key or (status.end_key and status.end_key <= each.end_key):
                    return True
                key = max(key, each.end_key)
        return False

    def supersede(self, status: ReplicaStatus) -> bool:
        """Return whether the replica `status` is outdated by a later split or merge.

        It is if it overlaps a replica that the cluster confirmed as current and that has a higher
        epoch version.
        """
        return any(each.version > status.version for each in self._overlapping(status))

    def _overlapping(self, status: ReplicaStatus) -> Iterator[RegionTarget | ReplicaStatus]:
        first = bisect_right(self._ends, (False, status.start_key))
        for number in range(first, len(self._sorted)):
            each = self._sorted[number]
            if status.end_key and each.start_key >= status.end_key:
                return
            if not each.end_key or each.end_key > status.start_key:
                yield each


def mark_proved(statuses: Iterable[ReplicaStatus], proof: Proof) -> Iterator[ReplicaStatus]:
    """Yield the replica `statuses`, with `is_proved` set if a replica is known to be current.

    The statuses must be of the proof's cluster, and may include only committed entries.
    """
    indexes = {(each.region_id, each.version): each.index for each in proof.targets}
    keys = ProvedKeys(proof.targets)
    for each in statuses:
        index = indexes.get((each.region_id, each.version))
        has_target = index is not None and each.applied_to >= index
        if each.has_data and (has_target or keys.precede(each)):
            yield replace(each, is_proved=True, completeness=Completeness.COMPLETE)
        else:
            is_asked = proof.asked.meets(KeyRange(each.start_key, each.end_key))
            yield replace(each, is_proved=False, is_asked=is_asked)
