"""Decides how far each replica can rely on a Raft log that may be damaged or borrowed.

A replica whose log may be incomplete applies only the entries that are known to be committed. It is
then reported with an error, so that it does not count toward a quorum.
"""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.apply import ApplyProgress
from bkctl.raft.raft_apply.log_position import LOST_REMOVAL, LogPosition, find_log_position
from bkctl.raft.raft_apply.replica import RAFT_INIT_LOG_INDEX, Replica
from bkctl.raft.raft_log.borrowed import BorrowedLog
from bkctl.raft.raft_log.log import RaftLog
from bkctl.raft.raft_log.salvage import SalvagedLog

_CONSEQUENCE = "acknowledged writes may be missing"


class LogDoubts:
    """Tracks the Regions of a store whose Raft log may be incomplete."""

    def __init__(self, salvaged: SalvagedLog, replicas: Iterable[Replica]) -> None:
        """Find the Regions whose Raft log is incomplete, given the `replicas` in the KV store."""
        self._damage, self._complete = salvaged.damage, salvaged.complete
        self._inconsistent: dict[int, str] = {}
        self._outrun: set[int] = set()
        removed = 0
        for replica in replicas:
            if _is_outrun(salvaged.log, replica):
                self._outrun.add(replica.region.id)
            if not self.reason(replica.region.id) and _is_behind(salvaged.log, replica):
                if salvaged.log.is_removed(replica.region.id):
                    removed = removed or replica.region.id
                    continue
                # Raft Engine has one sequence of files, so any Region may have lost entries.
                self._complete = frozenset()
                self._damage = self._damage or (
                    f"{salvaged.log.path}: the Raft log is truncated, or one of its files is "
                    f"missing: it ends before entry {replica.applied} of Region "
                    f"{replica.region.id}, which the KV store has applied"
                )
                break
        if removed and not self._damage:
            # All Regions stay in doubt: a log that was truncated before the replica returned to
            # this store looks the same.
            self._damage = f"[region {removed}] {LOST_REMOVAL}"

    @property
    def damage(self) -> str:
        """A description of the damage to the log, or "" if it has none."""
        return self._damage

    def reason(self, region_id: int) -> str:
        """Return why a Region's log may be incomplete, or "" if it is complete."""
        if self._damage and region_id not in self._complete:
            return self._damage
        return self._inconsistent.get(region_id, "")

    def position(self, replica: Replica, log: RaftLog) -> LogPosition:
        """Return a replica's Raft indexes. An incomplete log ends at its last usable entry."""
        region_id, applied = replica.region.id, replica.applied
        if not self.reason(region_id):
            try:
                return find_log_position(replica, log)
            except CorruptionError as e:
                self._inconsistent[region_id] = e.problem
        state, commit, end = log.raft_local_state(region_id), applied, applied
        if state is not None and log.term_of(region_id, applied + 1) is not None:
            last = log.last_index(region_id) or applied
            commit = end = max(applied, min(last, state.hard_state.commit))
            # Entries of an older term than the KV store knows of may have been replaced since.
            is_current = (log.term_of(region_id, last) or 0) >= replica.apply_state.commit_term
            if replica.is_sole_voter and is_current:
                end = last  # not `commit`, because one of these entries may add a voter
        return LogPosition(applied, commit=commit, last_index=end, last_term=0, term=0)

    def mark(self, progress: ApplyProgress) -> None:
        """Set `progress.trouble` if the replica's Raft log may be incomplete.

        Also set `progress.needs_compacted` if the replica needs entries that TiKV has discarded.
        """
        progress.needs_compacted = progress.replica.region.id in self._outrun
        reason = self.reason(progress.replica.region.id)
        if reason and progress.trouble is None and progress.replica.has_log:
            progress.trouble = CorruptionError(f"{reason}; {_CONSEQUENCE}")


def _is_outrun(log: RaftLog, replica: Replica) -> bool:
    """Return whether TiKV has compacted the Raft entry at which a replica's replay must start."""
    is_known = replica.applied == replica.apply_state.truncated_state.index
    return (
        replica.has_log
        and not replica.lacks_data
        and log.is_compacted(replica.region.id, replica.applied + is_known)
    )


def _is_behind(log: RaftLog, replica: Replica) -> bool:
    """Return whether the KV store knows of Raft entries that the log has no record of."""
    if not replica.has_log or replica.lacks_data:
        return False  # a Raft snapshot is recorded in the KV store first
    state = log.raft_local_state(replica.region.id)
    last_index = 0 if state is None else state.last_index
    known = replica.apply_state.commit_index
    if state is None:
        known = max(known, replica.applied)
    return known > max(last_index, RAFT_INIT_LOG_INDEX)


def return_unusable_entries(progress: ApplyProgress, log: BorrowedLog) -> None:
    """Clear a replica's error if the Raft entry that failed was copied from another store.

    `progress` is changed to show a replica that merely lags. Otherwise, the replica would not count
    toward the quorum just because a copied entry ingests an SST file that only the other store has.
    """
    replica, where = progress.replica, progress.log_position
    region_id, applied = replica.region.id, replica.applied
    if progress.trouble is None or where is None or log.lender(region_id) is None:
        return
    own = log.own.raft_local_state(region_id)
    if own is None or applied >= own.last_index:
        commit, last_index, last_term = applied, applied, log.term_of(region_id, applied)
    elif log.own.term_of(region_id, applied + 1) == log.term_of(region_id, applied + 1):
        return  # the entry is in the store's own log too, and may have been acknowledged
    elif applied >= own.hard_state.commit:
        commit, last_index = applied, own.last_index
        last_term = log.own.term_of(region_id, last_index)
    else:
        return
    if last_index == RAFT_INIT_LOG_INDEX:
        last_term = RAFT_INIT_LOG_INDEX
    elif last_index == replica.apply_state.truncated_state.index:
        last_term = replica.apply_state.truncated_state.term
    if last_term is not None:
        progress.log_position = LogPosition(
            where.applied, commit, last_index, last_term, where.term
        )
        progress.trouble = None
