"""Finds a replica's applied, commit and last log index, and checks that they are consistent.

The KV store has the apply state (`stored_replicas`); the Raft log has the RaftLocalState and the
entries. TiKV makes the same checks at startup, and refuses to start if one fails. Source: TiKV's
components/raftstore/src/store/entry_storage.rs.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.replica import RAFT_INIT_LOG_INDEX, Replica
from bkctl.raft.raft_log.log import RaftLog

# TiKV syncs the WAL before it compacts the Raft log, so no crash loses the compacted writes.
LOST_WAL = (
    "the KV store lacks writes that the Raft log has already compacted, so its newest "
    "write-ahead log (WAL) is probably missing or truncated"
)
# TiKV also syncs the WAL before it removes the Raft log of a replica that it destroys.
LOST_REMOVAL = (
    "the KV store lacks a Region merge or removal that TiKV completed, so its newest "
    "write-ahead log (WAL) is probably missing or truncated"
)
_INCONSISTENT = "the KV store and the Raft log are inconsistent"


class LogPosition(Struct, frozen=True):
    """The Raft indexes and terms that show how far one replica's log is written and applied.

    `commit` is the last index known to be committed. `last_term` is the term of the last entry, and
    `term` is the peer's current term. A term is 0 if it is unknown.
    """

    applied: int
    commit: int
    last_index: int
    last_term: int
    term: int


def initial_apply_state() -> raft_serverpb_pb2.RaftApplyState:
    """Return the RaftApplyState of a Region that a split has just created."""
    state = raft_serverpb_pb2.RaftApplyState(applied_index=RAFT_INIT_LOG_INDEX)
    state.truncated_state.index = state.truncated_state.term = RAFT_INIT_LOG_INDEX
    return state


def find_log_position(replica: Replica, log: RaftLog) -> LogPosition:
    """Return a replica's applied, commit and last Raft index, with the related terms.

    They are read from the replica's apply state and its Raft log. Raise CorruptionError if the two
    are inconsistent, which means that writes were lost.
    """
    region_id = replica.region.id
    apply_state = replica.apply_state
    raft_state = log.raft_local_state(region_id)
    if raft_state is None:
        if max(apply_state.applied_index, apply_state.commit_index) > RAFT_INIT_LOG_INDEX:
            raise _inconsistency_error(
                region_id,
                f"the Region's raft state doesn't exist, at apply index {replica.applied}",
                LOST_REMOVAL if log.is_removed(region_id) else _INCONSISTENT,
            )
        initial = RAFT_INIT_LOG_INDEX
        return LogPosition(replica.applied, initial, initial, initial, initial)
    last_index, hard_state = raft_state.last_index, raft_state.hard_state
    commit = hard_state.commit
    if commit < apply_state.commit_index:
        recorded = apply_state.commit_index
        if log.term_of(region_id, recorded) != apply_state.commit_term:
            raise _inconsistency_error(
                region_id, f"log at recorded commit index {recorded} doesn't exist"
            )
        commit = recorded
    if commit > last_index:
        raise _inconsistency_error(region_id, f"commit index {commit} > last index {last_index}")
    if hard_state.term < apply_state.commit_term:
        raise _inconsistency_error(region_id, "term of raft state < commit term of apply state")
    applied = replica.applied
    is_outrun = applied < last_index and applied < (log.first_index(region_id) or last_index)
    cause = LOST_WAL if is_outrun else _INCONSISTENT
    last_term = _term_at(log, region_id, last_index, apply_state)
    if last_term is None:
        raise _inconsistency_error(
            region_id, f"the last Raft log entry at {last_index} doesn't exist", cause
        )
    if applied <= last_index and _term_at(log, region_id, applied, apply_state) is None:
        raise _inconsistency_error(
            region_id, f"the Raft log entry at apply index {applied} doesn't exist", cause
        )
    return LogPosition(applied, commit, last_index, last_term, hard_state.term)


def _term_at(
    log: RaftLog, region_id: int, index: int, apply_state: raft_serverpb_pb2.RaftApplyState
) -> int | None:
    """Return the Raft term of a Region's log entry at `index`, or None if it is unknown.

    The term of the last compacted entry is no longer in the log, and is taken from `apply_state`.
    """
    if index == RAFT_INIT_LOG_INDEX:
        return RAFT_INIT_LOG_INDEX
    truncated = apply_state.truncated_state
    if index == truncated.index:
        return truncated.term
    return log.term_of(region_id, index)


def _inconsistency_error(
    region_id: int, index_mismatch: str, cause: str = _INCONSISTENT
) -> CorruptionError:
    return CorruptionError(
        f"[region {region_id}] {index_mismatch}, may lose data: {cause} (TiKV would refuse to "
        "start)",
        remedy="back up another replica, or save what is left with --skip-damaged",
    )
