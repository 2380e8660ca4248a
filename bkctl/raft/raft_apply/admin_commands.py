"""Applies Raft admin commands to a Region: splits, peer changes, merges, flashback and witnesses.

These commands only change the store's metadata; no data moves. Source: exec_* in TiKV's
components/raftstore/src/store/fsm/apply.rs.
"""

from __future__ import annotations

from collections.abc import Callable

from bkctl.codec.proto import eraftpb_pb2, metapb_pb2, raft_cmdpb_pb2, raft_serverpb_pb2
from bkctl.raft.raft_apply.replica import (
    MERGING,
    NORMAL,
    TOMBSTONE,
    UNAVAILABLE,
    ContradictionError,
    RejectedError,
    Replica,
    copy_region,
)
from bkctl.raft.raft_log.unsupported import unknown_number

_Admin = raft_cmdpb_pb2.AdminRequest
_MAX = (1 << 64) - 1
_JOINT = (metapb_pb2.IncomingVoter, metapb_pb2.DemotingVoter)


def change_peer(replica: Replica, request: _Admin) -> None:
    """Apply a ChangePeer command, the older form that changes a single peer."""
    _require(request, "change_peer")
    change = request.change_peer
    _check_change(change)
    region, peer = copy_region(replica.region), change.peer
    _bump_epoch(region, conf_ver=1)
    known = _find_peer(region, peer.store_id)
    if change.change_type == eraftpb_pb2.AddNode:
        if known is None:
            region.peers.add().CopyFrom(peer)
        elif known.role == metapb_pb2.Learner and known.id == peer.id:
            known.role = metapb_pb2.Voter
        else:
            raise RejectedError("the Raft command adds a peer that already exists")
    elif change.change_type == eraftpb_pb2.RemoveNode:
        _remove(region, known, peer)
    elif known is not None:
        raise RejectedError("the Raft command adds a learner on a store that already has a peer")
    else:
        region.peers.add().CopyFrom(peer)
    replica.become(region, _state_after_peer_change(replica, region))


def change_peer_v2(replica: Replica, request: _Admin) -> None:
    """Apply a ChangePeerV2 Raft command, which changes the peers of a Region.

    A command with several changes enters Raft's joint consensus state. A command with no changes
    leaves that state.
    """
    _require(request, "change_peer_v2")
    changes = request.change_peer_v2.changes
    region = copy_region(replica.region)
    if changes:
        for change in changes:
            _change_one(region, change, enters_joint=len(changes) > 1)
        _bump_epoch(region, conf_ver=len(changes))
    else:
        left = [peer for peer in region.peers if peer.role in _JOINT]
        if not left:
            raise ContradictionError(
                "the Raft command leaves a joint state (Raft joint consensus), but the Region is "
                "not in one"
            )
        for peer in left:
            is_incoming = peer.role == metapb_pb2.IncomingVoter
            peer.role = metapb_pb2.Voter if is_incoming else metapb_pb2.Learner
        _bump_epoch(region, conf_ver=len(left))
    replica.become(region, _state_after_peer_change(replica, region))


def _change_one(
    region: metapb_pb2.Region, change: raft_cmdpb_pb2.ChangePeerRequest, *, enters_joint: bool
) -> None:
    _check_change(change)
    peer, kind = change.peer, change.change_type
    known = _find_peer(region, peer.store_id)
    if known is not None and known.role in _JOINT:
        raise ContradictionError(
            "the Raft command changes peers while an earlier membership change of the Region is "
            "unfinished"
        )
    incoming = metapb_pb2.IncomingVoter if enters_joint else metapb_pb2.Voter
    demoting = metapb_pb2.DemotingVoter if enters_joint else metapb_pb2.Learner
    if kind == eraftpb_pb2.RemoveNode:
        if known is not None and enters_joint and known.role == metapb_pb2.Voter:
            raise RejectedError(
                "the Raft command removes a voter directly while entering a joint state (a "
                "membership change of several peers); a voter must first be demoted to a learner"
            )
        _remove(region, known, peer)
        return
    wanted = metapb_pb2.Voter if kind == eraftpb_pb2.AddNode else metapb_pb2.Learner
    if known is None:
        added = region.peers.add()
        added.CopyFrom(peer)
        added.role = incoming if wanted == metapb_pb2.Voter else metapb_pb2.Learner
    elif known.id != peer.id or known.role == wanted or known.is_witness != peer.is_witness:
        raise RejectedError("the Raft command adds a peer that already exists")
    else:
        known.role = incoming if wanted == metapb_pb2.Voter else demoting


def _check_change(change: raft_cmdpb_pb2.ChangePeerRequest) -> None:
    if change.change_type not in eraftpb_pb2.ConfChangeType.values():
        raise unknown_number("Raft membership change type", change.change_type, "0 to 2")
    if change.peer.role not in metapb_pb2.PeerRole.values():
        raise unknown_number("peer role", change.peer.role, "0 to 3")


def _remove(
    region: metapb_pb2.Region, known: metapb_pb2.Peer | None, peer: metapb_pb2.Peer
) -> None:
    if known is None or known != peer:
        raise RejectedError("the Raft command removes a peer that does not exist")
    region.peers.remove(known)


def _find_peer(region: metapb_pb2.Region, store_id: int) -> metapb_pb2.Peer | None:
    return next((peer for peer in region.peers if peer.store_id == store_id), None)


def _state_after_peer_change(replica: Replica, region: metapb_pb2.Region) -> int:
    """Return TOMBSTONE if this store no longer has a peer in `region`, otherwise NORMAL."""
    return NORMAL if _find_peer(region, replica.store_id) is not None else TOMBSTONE


def split(
    replica: Replica, request: _Admin, exists: Callable[[int], bool]
) -> list[metapb_pb2.Region]:
    """Apply a Region split command to a replica, and return the Regions that it creates.

    A new Region is left out of the result if `exists` returns True for its ID. Raise RejectedError
    if TiKV would reject the split.
    """
    if request.cmd_type == raft_cmdpb_pb2.Split:
        requests, right_derive = [request.split], request.split.right_derive
    else:
        requests, right_derive = list(request.splits.requests), request.splits.right_derive
    derived = copy_region(replica.region)
    _check_split(requests, derived)
    _bump_epoch(derived, version=len(requests))
    keys = [each.split_key for each in requests]
    bounds = [derived.start_key, *keys] if right_derive else [*keys, derived.end_key]
    new_regions = []
    for number, each in enumerate(requests):
        region = metapb_pb2.Region(
            id=each.new_region_id,
            start_key=bounds[number],
            end_key=bounds[number + 1],
            region_epoch=derived.region_epoch,
            peers=derived.peers,
        )
        for peer, peer_id in zip(region.peers, each.new_peer_ids, strict=True):
            peer.id = peer_id
        if not exists(region.id):
            new_regions.append(region)
    if right_derive:
        derived.start_key = keys[-1]
    else:
        derived.end_key = keys[0]
    replica.become(derived)
    return new_regions


def _check_split(requests: list[raft_cmdpb_pb2.SplitRequest], region: metapb_pb2.Region) -> None:
    if not requests:
        raise RejectedError("the split command has no split key, so the Region cannot be split")
    last_key = region.start_key
    for each in requests:
        if each.split_key <= last_key:
            raise RejectedError(
                "the Region cannot be split, because the split keys are not in ascending order"
            )
        if len(each.new_peer_ids) != len(region.peers):
            raise RejectedError(
                "the Region cannot be split, because the split command does not assign an ID "
                "to every new peer"
            )
        last_key = each.split_key
    if region.end_key and last_key >= region.end_key:
        raise RejectedError("the Region cannot be split, because a split key is outside the Region")


def prepare_merge(replica: Replica, request: _Admin, index: int) -> None:
    """Apply a PrepareMerge Raft command to the Region that will be merged into another.

    The Region accepts no writes from then on.
    """
    prepare = request.prepare_merge
    if prepare.min_index <= replica.apply_state.truncated_state.index:
        raise ContradictionError(
            "the Raft command starts a Region merge that needs Raft log entries that are already "
            "compacted"
        )
    region = copy_region(replica.region)
    _bump_epoch(region, version=1, conf_ver=1)
    merge_state = raft_serverpb_pb2.MergeState(min_index=prepare.min_index, commit=index)
    merge_state.target.CopyFrom(prepare.target)
    replica.become(region, MERGING, merge_state)


def commit_merge(
    replica: Replica, source: Replica, merge: raft_cmdpb_pb2.CommitMergeRequest
) -> None:
    """Apply a CommitMerge Raft command, which merges the Region `source` into `replica`.

    The source Region must already have applied its Raft log up to the merge.
    """
    expected_source = merge.source
    if source.state != MERGING or source.region != expected_source:
        raise ContradictionError(
            f"the Raft command merges Region {expected_source.id}, which is not ready for the "
            "merge on this store"
        )
    region = copy_region(replica.region)
    region.region_epoch.version = max(
        expected_source.region_epoch.version, region.region_epoch.version
    )
    _bump_epoch(region, version=1)
    if region.end_key and region.end_key == expected_source.start_key:
        region.end_key = expected_source.end_key
    else:
        region.start_key = expected_source.start_key
    merge_state = raft_serverpb_pb2.MergeState()
    merge_state.target.CopyFrom(replica.region)
    source.become(copy_region(expected_source), TOMBSTONE, merge_state)
    replica.become(region)


def rollback_merge(replica: Replica, request: _Admin) -> None:
    """Apply RollbackMerge, which cancels a prepared merge."""
    merge_state = replica.merge_state
    commit_index = request.rollback_merge.commit
    if replica.state != MERGING or merge_state is None or merge_state.commit != commit_index:
        raise ContradictionError(
            "the Raft command rolls back a merge that the Region is not in: the Region's "
            "record shows no such pending merge"
        )
    region = copy_region(replica.region)
    _bump_epoch(region, version=1)
    replica.become(region)


def flashback(replica: Replica, request: _Admin) -> None:
    """Apply a Raft command that puts a Region into the flashback state or takes it out again."""
    region = copy_region(replica.region)
    region.is_in_flashback = request.cmd_type == raft_cmdpb_pb2.PrepareFlashback
    region.flashback_start_ts = request.prepare_flashback.start_ts if region.is_in_flashback else 0
    replica.become(region)


def switch_witnesses(replica: Replica, request: _Admin) -> None:
    """Apply a Raft command that turns peers into witnesses (replicas without data) or back.

    If this store's peer stops being a witness, it is unavailable until it has received its data.
    """
    _require(request, "switch_witnesses")
    region = copy_region(replica.region)
    own = replica.peer
    state = NORMAL
    switches = request.switch_witnesses.switch_witnesses
    for switch in switches:
        peer = next((peer for peer in region.peers if peer.id == switch.peer_id), None)
        if peer is None or peer.is_witness == switch.is_witness:
            raise RejectedError(
                "the Raft command cannot turn a peer into a witness (a replica without data) or "
                "back: the witness switch names a peer that does not exist or already has that "
                "role"
            )
        peer.is_witness = switch.is_witness
        if own is not None and peer.id == own.id and not switch.is_witness:
            state = UNAVAILABLE
    _bump_epoch(region, conf_ver=len(switches))
    replica.become(region, state)


def compact_log(replica: Replica, request: _Admin) -> None:
    """Apply a CompactLog command by recording the index up to which the Raft log is truncated.

    No entries are deleted. bkctl needs this index only to validate Region merges.
    """
    compact, truncated = request.compact_log, replica.apply_state.truncated_state
    if (
        truncated.index + 1 < compact.compact_index <= replica.applied
        and replica.state != MERGING
        and compact.compact_term
    ):
        truncated.index, truncated.term = compact.compact_index, compact.compact_term


def _require(request: _Admin, field: str) -> None:
    if not request.HasField(field):
        raise ContradictionError(f"the Raft command has no {field} field, which its type requires")


def _bump_epoch(region: metapb_pb2.Region, version: int = 0, conf_ver: int = 0) -> None:
    """Increase a Region's epoch; raise ContradictionError if it overflows 64 bits."""
    epoch = region.region_epoch
    if epoch.version + version > _MAX or epoch.conf_ver + conf_ver > _MAX:
        raise ContradictionError("the Raft command makes the Region's epoch overflow 64 bits")
    epoch.version += version
    epoch.conf_ver += conf_ver
