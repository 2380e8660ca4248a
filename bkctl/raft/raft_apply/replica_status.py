"""Summarizes the status of each replica after its Raft log was applied."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.proto import metapb_pb2, raft_serverpb_pb2
from bkctl.codec.text.json_struct import Count, Hex
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.replica import MERGING, TOMBSTONE, Replica

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.apply import ApplyProgress


class Completeness(StrEnum):
    """Whether a replica has every write that its Region has acknowledged.

    - COMPLETE: yes, because it is the Region's only voter and its entire Raft log is applied.
    - BEHIND: no, it is known to be missing data.
    - UNKNOWN: that depends on the Region's other replicas.
    """

    COMPLETE = "complete"
    UNKNOWN = "unknown"
    BEHIND = "behind"


_JOINT = (metapb_pb2.IncomingVoter, metapb_pb2.DemotingVoter)
_STATES: dict[int, str] = {
    number: name.lower() for name, number in raft_serverpb_pb2.PeerState.items()
}
_ROLES = {
    metapb_pb2.Voter: "voter",
    metapb_pb2.Learner: "learner",
    metapb_pb2.IncomingVoter: "incoming voter",
    metapb_pb2.DemotingVoter: "demoting voter",
}


class ReplicaStatus(Struct, frozen=True, gc=False):
    """The status of one replica: its Region, its role, and how far its Raft log was applied.

    - `state` is `absent` for a Region that exists only in the Raft log.
    - `start_key` and `end_key` are encoded, without the `z` prefix.
    - `voters` are the IDs of the voting stores. During a joint membership change, they are the
      new voters, and `outgoing` are the previous ones.
    - `applied` and `applied_to` are the applied Raft index before and after bkctl's replay.
    - `entries` and `size` are the number and the total bytes of the replayed entries.
    - `last_term` and `term` (the peer's current term) are 0 if unknown.
    - `trouble` is the reason why the Region cannot be read.
    - `peer_ids` are (store ID, peer ID) pairs.
    - `merge_target` is the ID and epoch version of the Region that this one is being, or was,
      merged into. While the merge is pending, the version is the one from when it was prepared.
    - `through` is the TSO up to which the unapplied entries contain no writes. It is 0 if unknown,
      and None if they contain no writes at all.
    - `unapplied_id` is the highest Region, peer or store ID that those entries add, or 0.
    - `has_only_writes` is whether there are such entries, and they are known to change no Region.
    - `needs_compacted` is whether a rescue has used entries that TiKV has discarded.
    - `is_proved` is None if the store's Raft log was read. Otherwise, it is whether the running
      cluster has proved that the replica has every acknowledged write.
    - `is_asked` is false if the proof leaves the replica out, because its keys are not read.
    """

    region_id: Count
    state: str
    role: str
    conf_ver: Count
    version: Count
    start_key: Hex
    end_key: Hex
    voters: tuple[Count, ...]
    outgoing: tuple[Count, ...]
    applied: Count
    applied_to: Count
    commit: Count
    last_index: Count
    last_term: Count
    term: Count
    entries: Count
    size: Count
    completeness: Completeness
    trouble: str
    peer_ids: tuple[tuple[Count, Count], ...] = ()
    merge_target: tuple[Count, Count] | None = None
    through: Count | None = None
    unapplied_id: Count = 0
    needs_compacted: bool = False
    is_proved: bool | None = None
    is_asked: bool = True
    has_only_writes: bool = False

    @property
    def lacks_proof(self) -> bool:
        """Whether the replica has keys to read, but neither a proof nor its Raft log."""
        return self.is_proved is False and self.is_asked and self.has_data

    @property
    def above(self) -> int:
        """The number of entries at the end of the replica's Raft log that bkctl left unapplied."""
        return max(0, self.last_index - self.applied_to)

    @property
    def is_last_state(self) -> bool:
        """Whether the replica's Raft log is known to have no later epoch of its Region."""
        is_logged = self.has_data and bool(self.last_term) and not self.trouble
        return is_logged and (self.has_only_writes or not self.above)

    @property
    def has_data(self) -> bool:
        """Whether the replica holds all of the Region's data as of some log index."""
        return self.state in ("normal", "merging") and self.role not in ("none", "witness")

    @property
    def is_gone(self) -> bool:
        """Whether the replica was removed from this store (a tombstone)."""
        return self.state == "tombstone"

    @property
    def is_merged(self) -> bool:
        """Whether the Region is known to have been merged into another Region."""
        return self.is_gone and self.merge_target is not None

    def peer_on(self, store_id: int) -> int:
        """Return the ID of the Region's peer on a store, or 0 if this record lists none."""
        return next((peer for store, peer in self.peer_ids if store == store_id), 0)


def status_of_replica(progress: ApplyProgress) -> ReplicaStatus:
    """Build the reportable status of a replica from the result of applying its Raft log."""
    replica, log_position = progress.replica, progress.log_position
    region, applied_to = replica.region, replica.applied
    is_joint = any(peer.role in _JOINT for peer in region.peers)
    return ReplicaStatus(
        region_id=region.id,
        state=_STATES.get(replica.state, "unknown") if region.peers else "absent",
        role=_role(replica.peer),
        conf_ver=region.region_epoch.conf_ver,
        version=region.region_epoch.version,
        start_key=region.start_key,
        end_key=region.end_key,
        voters=_stores(region, metapb_pb2.Voter, metapb_pb2.IncomingVoter),
        outgoing=_stores(region, metapb_pb2.Voter, metapb_pb2.DemotingVoter) if is_joint else (),
        applied=applied_to if log_position is None else log_position.applied,
        applied_to=applied_to,
        commit=applied_to if log_position is None else log_position.commit,
        last_index=applied_to if log_position is None else log_position.last_index,
        last_term=0 if log_position is None else log_position.last_term,
        term=0 if log_position is None else log_position.term,
        entries=progress.entries,
        size=progress.size,
        completeness=_completeness(progress),
        trouble="" if progress.trouble is None else str(progress.trouble),
        peer_ids=tuple((peer.store_id, peer.id) for peer in region.peers),
        merge_target=_merge_target(replica),
        through=progress.through,
        unapplied_id=progress.unapplied_id,
        needs_compacted=progress.needs_compacted,
        has_only_writes=progress.has_only_writes,
    )


def _merge_target(replica: Replica) -> tuple[int, int] | None:
    if replica.merge_state is None or replica.state not in (MERGING, TOMBSTONE):
        return None
    target = replica.merge_state.target
    return target.id, target.region_epoch.version


def _stores(region: metapb_pb2.Region, *roles: metapb_pb2.PeerRole) -> tuple[int, ...]:
    return tuple(peer.store_id for peer in region.peers if peer.role in roles)


def _completeness(progress: ApplyProgress) -> Completeness:
    replica, log_position = progress.replica, progress.log_position
    if progress.trouble is not None:
        return Completeness.BEHIND
    if replica.lacks_data:
        # The replica is applying a snapshot, waiting for data, or a witness.
        return Completeness.BEHIND
    if log_position is None:
        return Completeness.UNKNOWN
    if replica.applied < log_position.commit:
        return Completeness.BEHIND
    is_complete = replica.is_sole_voter and replica.applied >= log_position.last_index
    return Completeness.COMPLETE if is_complete else Completeness.UNKNOWN


def _role(peer: metapb_pb2.Peer | None) -> str:
    if peer is None:
        return "none"
    return "witness" if peer.is_witness else _ROLES.get(peer.role, "unknown")


def raise_for_replay_errors(replica_statuses: Iterable[ReplicaStatus]) -> None:
    """Raise CorruptionError for the first replica whose Raft log could not be applied, if any."""
    for replica_status in replica_statuses:
        if replica_status.trouble:
            raise CorruptionError(replica_status.trouble)
