"""Models one Region's replica on a store while Raft commands change it.

The checks and changes are the same as TiKV's: a command that fails a check has no effect. Sources:
TiKV's components/raftstore/src/store/{util.rs,fsm/apply.rs}.
"""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.codec.proto import metapb_pb2, raft_cmdpb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError

NORMAL = raft_serverpb_pb2.Normal
APPLYING = raft_serverpb_pb2.Applying
TOMBSTONE = raft_serverpb_pb2.Tombstone
MERGING = raft_serverpb_pb2.Merging
UNAVAILABLE = raft_serverpb_pb2.Unavailable

RAFT_INIT_LOG_INDEX = 5
"""The initial log index and term of a Region created by a split."""

_FLASHBACK_FLAG = 0b1000  # WriteBatchFlags::FLASHBACK
# By kind of admin command: whether the epoch's version, and its conf_ver, are compared.
_EPOCH_CHECKS = {
    raft_cmdpb_pb2.ChangePeer: (False, True),
    raft_cmdpb_pb2.ChangePeerV2: (False, True),
    raft_cmdpb_pb2.Split: (True, True),
    raft_cmdpb_pb2.BatchSplit: (True, True),
    raft_cmdpb_pb2.PrepareMerge: (True, True),
    raft_cmdpb_pb2.CommitMerge: (True, True),
    raft_cmdpb_pb2.RollbackMerge: (True, True),
    raft_cmdpb_pb2.PrepareFlashback: (True, True),
    raft_cmdpb_pb2.FinishFlashback: (True, True),
    raft_cmdpb_pb2.BatchSwitchWitness: (False, True),
}
_FLASHBACKS = (raft_cmdpb_pb2.PrepareFlashback, raft_cmdpb_pb2.FinishFlashback)


class RejectedError(Exception):
    """Raised for a Raft command that TiKV would skip without any effect."""


class ContradictionError(Exception):
    """Raised for a Raft command that contradicts the Region's state and would crash TiKV."""


class Replica(Struct):
    """This store's replica of one Region, which changes as Raft log entries are applied.

    - `state`: the peer state, such as NORMAL, MERGING or TOMBSTONE.
    - `applied`: the index of the last Raft entry applied to the KV store.
    - `apply_state`: the stored RaftApplyState record, whose applied index may be older.
    - `is_changed`: whether the Region's metadata changed and must be written back.
    """

    region: metapb_pb2.Region
    store_id: int
    state: int = NORMAL
    merge_state: raft_serverpb_pb2.MergeState | None = None
    applied: int = RAFT_INIT_LOG_INDEX
    apply_state: raft_serverpb_pb2.RaftApplyState = field(
        default_factory=raft_serverpb_pb2.RaftApplyState
    )
    is_changed: bool = False

    @property
    def peer(self) -> metapb_pb2.Peer | None:
        """The Region's peer on this store, or None if the Region lists none."""
        for peer in self.region.peers:
            if peer.store_id == self.store_id:
                return peer
        return None

    @property
    def is_sole_voter(self) -> bool:
        """Whether this replica is the Region's only voter, and so commits entries on its own."""
        voters = [p for p in self.region.peers if p.role != metapb_pb2.Learner]
        return [p.store_id for p in voters] == [self.store_id] and voters[0].role == (
            metapb_pb2.Voter
        )

    @property
    def takes_entries(self) -> bool:
        """Whether TiKV would still apply Raft log entries to this replica.

        It would not if, for example, the replica was removed or is a witness.
        """
        peer = self.peer
        return self.state in (NORMAL, MERGING) and peer is not None and not peer.is_witness

    @property
    def has_log(self) -> bool:
        """Whether the replica has a valid Raft log, even if it is a witness or has no data yet."""
        return self.state != TOMBSTONE and self.peer is not None

    @property
    def lacks_data(self) -> bool:
        """Whether the replica's data is incomplete, or it is a witness."""
        peer = self.peer
        return self.state in (APPLYING, UNAVAILABLE) or (peer is not None and peer.is_witness)

    def check_own_peer(self) -> None:
        """Raise CorruptionError if an active Region has no peer on this store.

        TiKV would not start in that state.
        """
        if self.state in (NORMAL, MERGING) and self.peer is None:
            raise CorruptionError(
                f"[region {self.region.id}] the store's record of the Region is inconsistent: it "
                f"lists no peer on store {self.store_id}, which is this store"
            )

    def check(self, request: raft_cmdpb_pb2.RaftCmdRequest) -> None:
        """Raise RejectedError if a command does not match the Region's epoch or flashback state."""
        kind = request.admin_request.cmd_type if request.HasField("admin_request") else None
        self._check_epoch(request.header, kind)
        self._check_flashback(request.header, kind)

    def _check_epoch(
        self, header: raft_cmdpb_pb2.RaftRequestHeader, kind: raft_cmdpb_pb2.AdminCmdType | None
    ) -> None:
        version, conf_ver = (True, False) if kind is None else _EPOCH_CHECKS.get(kind, (False,) * 2)
        if not version and not conf_ver:
            return
        if not header.HasField("region_epoch"):
            raise RejectedError("the Raft command has no Region epoch")
        theirs, own = header.region_epoch, self.region.region_epoch
        if (version and theirs.version != own.version) or (
            conf_ver and theirs.conf_ver != own.conf_ver
        ):
            raise RejectedError("the Raft command's epoch does not match the Region's epoch")

    def _check_flashback(
        self, header: raft_cmdpb_pb2.RaftRequestHeader, kind: raft_cmdpb_pb2.AdminCmdType | None
    ) -> None:
        if kind in _FLASHBACKS:
            return
        region = self.region
        is_in_flashback = region.is_in_flashback or region.flashback_start_ts > 0
        is_flashback = bool(header.flags & _FLASHBACK_FLAG)
        if is_in_flashback and not is_flashback:
            read_ts = int.from_bytes(header.flag_data[:8], "big")
            if len(header.flag_data) < 8 or not 0 < read_ts < region.flashback_start_ts:
                raise RejectedError(
                    "the Raft command is rejected: the Region is in flashback, and the command "
                    "is not part of the flashback"
                )
        if not is_in_flashback and is_flashback:
            raise RejectedError(
                "the Raft command is part of a flashback, but the Region is not in flashback"
            )

    def become(
        self,
        region: metapb_pb2.Region,
        state: int = NORMAL,
        merge_state: raft_serverpb_pb2.MergeState | None = None,
    ) -> None:
        """Update the replica's Region metadata and peer state after a Raft admin command."""
        self.region, self.state, self.merge_state = region, state, merge_state
        self.is_changed = True

    def local_state(self) -> raft_serverpb_pb2.RegionLocalState:
        """Return the replica's RegionLocalState record for the `raft` column family."""
        record = raft_serverpb_pb2.RegionLocalState()
        record.state = self.state  # type: ignore[assignment]
        record.region.CopyFrom(self.region)
        if self.merge_state is not None:
            record.merge_state.CopyFrom(self.merge_state)
        return record


def copy_region(region: metapb_pb2.Region) -> metapb_pb2.Region:
    """Return a mutable copy of a Region message."""
    copy = metapb_pb2.Region()
    copy.CopyFrom(region)
    return copy
