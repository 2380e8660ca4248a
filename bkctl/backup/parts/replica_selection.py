"""Run one store's share of replica selection: apply its Raft log, and wait for the other stores.

    1. apply     the entries that the store knows to be committed
    2. read      the states that the other stores have recorded
    3. apply     the entries that these states show to be committed, until there are no more
    4. record    the store's state; with a timeout, repeat from step 2 until nothing changes

The result is valid only for the current store snapshot; another run starts again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.state import PartState
from bkctl.errors import CancelledError
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.replica_selection import CandidateStore
from bkctl.source.locks import Timeout, pause_for

_PAUSE_SECONDS = 2.0
_STEP_SECONDS = 0.2
# Storage services report times in whole seconds, so an object can change without appearing to.
_LOOKS = 8
# How long a quorum waits for the remaining stores, whose replicas may be selected instead.
_GRACE_SECONDS = 60.0

Make = Callable[[tuple[ReplicaStatus, ...], Mapping[int, int]], PartState]
"""A function that builds a store's state from its replica statuses and its committed logs."""


class PartStateStore(Protocol):
    """An interface through which the stores of a `--part` backup exchange their Raft states."""

    def others(self) -> Sequence[PartState]:
        """Return the Raft states that the backup's other stores have recorded so far."""

    def others_signature(self) -> object:
        """Return a cheap value to poll, which changes with any other store's recorded state."""

    def record(self, state: PartState) -> None:
        """Save this store's Raft state for the other stores to read, replacing the previous one."""


def run_replica_selection(
    candidate: CandidateStore,
    make: Make,
    records: PartStateStore,
    waiting: Waiting,
    *,
    allow_minority: bool,
) -> Quorum:
    """Agree with the other stores of a `--part` backup on which replica of each Region to back up.

    The stores exchange their Raft states through `records`. `candidate` is this store, whose Raft
    log must already be read; its committed entries are applied here.

    Return the selection once it is final, or the incomplete selection if the timer `waiting`
    expires first. Raise CancelledError if the backup is cancelled.
    """
    decided: dict[int, int] = {}
    found = _last_status_per_region(candidate.apply({}))
    while True:
        signature, others = records.others_signature(), records.others()
        while True:
            state = make(found, dict(decided))
            quorum = Quorum.of((*others, state), allow_minority=allow_minority)
            more = quorum.regions_to_apply(state.store_id)
            if not more:
                break
            decided |= more
            found = _last_status_per_region(candidate.apply(decided))
        records.record(state)
        if quorum.is_elected_for(state.store_id) and (
            quorum.is_complete_for(state.store_id) or waiting.is_long
        ):
            return quorum
        if not waiting.for_change(records, signature):
            return quorum


class Waiting:
    """A timer that limits how long a `--part` backup waits for other stores to record their states.

    Without a timeout, the backup does not wait.
    """

    def __init__(
        self, timeout: Timeout | None, is_cancelled: Callable[[], bool] = lambda: False
    ) -> None:
        self._timeout, self._is_cancelled = timeout, is_cancelled
        now = 0.0 if timeout is None else timeout.clock()
        seconds = 0.0 if timeout is None else timeout.seconds
        self._until, self._has_last_look = now + seconds, True
        self._grace_until = now + min(_GRACE_SECONDS, seconds / 4)

    @property
    def is_long(self) -> bool:
        """Whether the short grace period for stores that have not joined the backup has expired.

        After that period, the backup waits only for stores that a Raft quorum depends on.
        """
        return self._timeout is None or self._timeout.clock() >= self._grace_until

    def pause(self) -> bool:
        """Wait for a moment; return False instead if the timeout has expired."""
        timeout = self._timeout
        if timeout is None or timeout.clock() >= self._until:
            return False
        pause_for(_PAUSE_SECONDS, timeout, self._is_cancelled)
        if self._is_cancelled():
            raise CancelledError(0)
        return True

    def for_change(self, records: PartStateStore, signature: object) -> bool:
        """Wait until another store's state may have changed; return False on timeout.

        Comparing the states of many Regions takes minutes. Those that were recorded meanwhile
        therefore get one more look after the timeout.
        """
        timeout = self._timeout
        if timeout is None:
            return False
        was_long = self.is_long
        for _ in range(_LOOKS):
            until = min(self._until, timeout.clock() + _PAUSE_SECONDS)
            if timeout.clock() >= self._until:
                may_look, self._has_last_look = self._has_last_look, False
                return may_look and records.others_signature() != signature
            while (left := until - timeout.clock()) > 0:
                if self._is_cancelled():
                    raise CancelledError(0)
                timeout.pause(min(left, _STEP_SECONDS))
            if records.others_signature() != signature or self.is_long is not was_long:
                break
        return True


def _last_status_per_region(replica_statuses: Iterable[ReplicaStatus]) -> tuple[ReplicaStatus, ...]:
    """Return the last status of each Region, dropping earlier duplicates."""
    return tuple(
        {replica_status.region_id: replica_status for replica_status in replica_statuses}.values()
    )
