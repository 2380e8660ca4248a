"""A store's share in the election of its fleet: its log is applied as far as is decided, and waits.

    1. apply     what the store knows to be committed
    2. read      what the other parts have recorded
    3. apply     as far as all of that decides, until it decides no more
    4. record    where the store stands now; with a timeout, from 2 on until nothing changes

What a part has decided of its own log holds for the moment at which that was pinned: another run
decides anew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from bkctl.backup.dispatch.lock_retry import Timeout
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.state import PartState
from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.cluster.replica_selection import Candidate
from bkctl.errors import CancelledError

_PAUSE_SECONDS = 2.0
_STEP_SECONDS = 0.2
# Services tell times by the second: an object may have changed though it looks the same.
_LOOKS = 8
# So long a majority waits for the others: whoever comes late may count instead.
_GRACE_SECONDS = 60.0

Make = Callable[[tuple[ReplicaStatus, ...], Mapping[int, int]], PartState]
"""Makes the state of replicas, and of what is decided."""


class PartStateStore(Protocol):
    """Where the parts of one backup record their states."""

    def others(self) -> Sequence[PartState]:
        """What other parts have recorded."""

    def others_signature(self) -> object:
        """What is another one once that has changed."""

    def record(self, state: PartState) -> None:
        """Record a state, in place of the one before."""


def hold(
    candidate: Candidate,
    make: Make,
    records: PartStateStore,
    waiting: Waiting,
    *,
    allow_minority: bool,
) -> Quorum:
    """Apply and record, as long as `waiting` lets it; give what is known in the end.

    The log of `candidate` was read. Raises CancelledError.
    """
    decided: dict[int, int] = {}
    found = _each_once(candidate.apply({}))
    while True:
        signature, others = records.others_signature(), records.others()
        while True:
            state = make(found, dict(decided))
            quorum = Quorum.of((*others, state), allow_minority=allow_minority)
            more = quorum.decided_of(state.store_id)
            if not more:
                break
            decided |= more
            found = _each_once(candidate.apply(decided))
        records.record(state)
        if quorum.is_elected_for(state.store_id) and (
            quorum.is_complete_for(state.store_id) or waiting.is_long
        ):
            return quorum
        if not waiting.for_change(records, signature):
            return quorum


class Waiting:
    """How long a part waits for others in all; without a timeout not at all."""

    def __init__(
        self, timeout: Timeout | None, is_cancelled: Callable[[], bool] = lambda: False
    ) -> None:
        self._timeout, self._is_cancelled = timeout, is_cancelled
        now = 0.0 if timeout is None else timeout.clock()
        seconds = 0.0 if timeout is None else timeout.seconds
        self._until = now + seconds
        self._grace_until = now + min(_GRACE_SECONDS, seconds / 4)

    @property
    def is_long(self) -> bool:
        """Whether those who are not needed have had time enough to come."""
        return self._timeout is None or self._timeout.clock() >= self._grace_until

    def for_change(self, records: PartStateStore, signature: object) -> bool:
        """Wait until others have recorded something, perhaps; False once the time is up."""
        timeout = self._timeout
        if timeout is None:
            return False
        was_long = self.is_long
        for _ in range(_LOOKS):
            until = min(self._until, timeout.clock() + _PAUSE_SECONDS)
            if timeout.clock() >= self._until:
                return False
            while (left := until - timeout.clock()) > 0:
                if self._is_cancelled():
                    raise CancelledError(0)
                timeout.pause(min(left, _STEP_SECONDS))
            if records.others_signature() != signature or self.is_long is not was_long:
                break
        return True


def _each_once(replica_statuses: Iterable[ReplicaStatus]) -> tuple[ReplicaStatus, ...]:
    """Of a region that comes again, the last counts."""
    return tuple(
        {replica_status.region_id: replica_status for replica_status in replica_statuses}.values()
    )
