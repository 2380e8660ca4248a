"""Extends a store's Raft log with the newer logs of other stores, as a Raft leader would.

For each Region, the newest log replaces the store's own from its first entry on. That is allowed
only if it provably continues what the store knows to be committed: entries with the same index and
term have the same predecessors, and committed entries are the same on all replicas (the Raft paper,
5.3 and 5.4).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from bkctl.codec.proto import eraftpb_pb2, raft_serverpb_pb2
from bkctl.raft.raft_log.log import RaftLog, StoreKey

_State = raft_serverpb_pb2.RaftLocalState
_INITIAL_INDEX = 5


class BorrowedLog(RaftLog):
    """A store's Raft log, in which each Region has the entries of the newest available log."""

    def __init__(self, own: RaftLog, others: Sequence[RaftLog], applied: Mapping[int, int]) -> None:
        """Combine this store's Raft log `own` with the Raft logs `others` from other stores.

        `applied` has this store's applied Raft index by Region ID.
        """
        self.path, self.notes = own.path, own.notes
        self.own, self._others, self._applied = own, others, applied
        self._lenders: dict[int, RaftLog | None] = {}

    def lender(self, region_id: int) -> RaftLog | None:
        """Return the other store's Raft log that supplies a Region's newest entries, if any."""
        if region_id not in self._lenders:
            own = _newness(self.own, region_id)
            newer = (
                log
                for log in self._others
                if _newness(log, region_id) > own and self._is_continued_by(log, region_id)
            )
            self._lenders[region_id] = max(
                newer, key=lambda log: _newness(log, region_id), default=None
            )
        return self._lenders[region_id]

    def region_ids(self) -> list[int]:
        return self.own.region_ids()

    def is_removed(self, region_id: int) -> bool:
        return self.own.is_removed(region_id)

    def store_value(self, key: StoreKey) -> bytes | None:
        return self.own.store_value(key)

    def raft_local_state(self, region_id: int) -> _State | None:
        lender, own = self.lender(region_id), self.own.raft_local_state(region_id)
        if lender is None:
            return own
        lent, state = _state(lender, region_id), own or _State()
        state.last_index = lent.last_index
        state.hard_state.term = max(state.hard_state.term, lent.hard_state.term)
        state.hard_state.commit = max(state.hard_state.commit, lent.hard_state.commit)
        return state

    def _stored(self, region_id: int) -> tuple[int, int] | None:
        lender = self.lender(region_id)
        first, last = self.own.first_index(region_id), self.own.last_index(region_id)
        if lender is None:
            return None if first is None or last is None else (first, last)
        lent_first = lender.first_index(region_id) or 0
        if first is None or last is None or last + 1 < lent_first:
            first = lent_first
        return min(first, lent_first), _state(lender, region_id).last_index

    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        lender = self.lender(region_id) or self.own
        lent_first = lender.first_index(region_id) or 0
        yield from self.own.entries(region_id, low, min(high, lent_first))
        yield from lender.entries(region_id, max(low, lent_first), high)

    def _is_continued_by(self, other: RaftLog, region_id: int) -> bool:
        """Return whether `other` extends this store's log of a Region without a gap or conflict."""
        first, theirs = other.first_index(region_id), _state(other, region_id)
        if first is None or other.last_index(region_id) != theirs.last_index:
            return False

        def matches(index: int) -> bool:
            term = other.term_of(region_id, index)
            return term is not None and term == self.own.term_of(region_id, index)

        own = _state(self.own, region_id).hard_state.commit
        committed = max(own, self._applied.get(region_id, _INITIAL_INDEX))
        agrees = theirs.hard_state.commit >= committed or matches(committed)
        return agrees and (first <= committed + 1 or matches(first))


def _state(log: RaftLog, region_id: int) -> _State:
    return log.raft_local_state(region_id) or _State()


def _newness(log: RaftLog, region_id: int) -> tuple[int, int]:
    """Return the term and index of a Region's last entry; the term is 0 if it is unknown."""
    last_index = _state(log, region_id).last_index
    return log.term_of(region_id, last_index) or 0, last_index
