"""Alternates replica selection and Raft log replay until the selection no longer changes.

A selection is valid only up to the next membership change; the new voters decide the rest. It is
also valid only within one history, so the stores are searched for an earlier one before and after.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from bkctl.errors import UsageError
from bkctl.raft.histories import Disk, Histories
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.replica_choice import Choice, choose, is_by_proof
from bkctl.store.datadir.store_ident import StoreIdent


class CandidateStore(Protocol):
    """A local or remote store whose Raft log is compared with those of other stores.

    The comparison selects the replica from which each Region is backed up. For a local store,
    `bkctl.raft.raft_apply.replayer.RaftReplayer` implements this interface.
    """

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        """Return the store's identity, and the status of each replica according to its Raft log."""

    def apply(self, decided: Mapping[int, int] | None = None) -> tuple[ReplicaStatus, ...]:
        """Apply the store's Raft log, and return the new status of each replica.

        `decided` names the Regions whose logs are applied to the end, even past the commit index.
        It maps each Region ID to the Region's conf_ver when its replicas were compared. A later
        membership change ends this special treatment.
        """

    def finish(self) -> None:
        """Persist the applied Raft entries in the store snapshot; no more can then be applied."""


Each = Callable[[Callable[[int], Any], Sequence[int]], list[Any]]
"""Calls a function with each store's index, and returns the results in the same order."""
Renew = Callable[[int], CandidateStore | None]
"""Replaces the snapshot of the store with an index; returns None if the store is stopped."""

Place = tuple[Path, bool]
"""A store's directory as in `Disk`, and whether its TiKV is running."""

ATTEMPTS = 3
"""The most snapshots that are taken of a running store whose Raft log cannot be applied."""


class Election:
    """The process of selecting, for each Region, the store whose replica is read."""

    def __init__(
        self,
        replayers: Sequence[CandidateStore],
        *,
        allow_minority: bool,
        each: Each = lambda ask, numbers: list(map(ask, numbers)),
        places: Sequence[Place] = (),
    ) -> None:
        """Prepare to select which store's replica of each Region is backed up.

        - `replayers`: the stores to select from.
        - `allow_minority`: whether to use the newest available Raft log even without a quorum.
        - `each`: a replacement for `map`, which lets the caller query the stores in parallel. It is
          passed a function and indexes into `replayers`, and returns the results in order.
        - `places`: where the stores are. By default, they are unnamed and stopped.
        """
        self._replayers, self._allow_minority, self._each = list(replayers), allow_minority, each
        self._places = places or [(Path(), False)] * len(replayers)
        # Maps (store index, Region ID) to the conf_ver on which the last decision was based.
        self._decided: dict[tuple[int, int], int] = {}

    def hold(
        self, renew: Renew = lambda number: None, each_renewal: Each | None = None
    ) -> dict[int, Choice]:
        """Select the replica to back up for each Region, and return the selections by Region ID.

        This also applies the stores' Raft logs. A log entry can change a Region's voters, so
        selecting and applying alternate until the selection no longer changes.

        A running store can change between the snapshots of its KV store and of its Raft log. If its
        log cannot be applied, `renew` is therefore asked for a new snapshot of that store alone.
        `each_renewal` replaces `each` for that.

        Raise OldDisksError or RivalHistoriesError if the stores are not of one history.
        """
        numbers = range(len(self._replayers))
        idents, found = self.read()
        choices = self._select(found, idents)
        for _ in range(ATTEMPTS - 1):
            troubled = [n for n in numbers if any(status.trouble for status in found[n])]
            each = each_renewal or self._each
            renewed = zip(troubled, each(partial(self._renew, renew), troubled), strict=True)
            if not (fresh := {number: new for number, new in renewed if new is not None}):
                break
            for number, (ident, statuses) in fresh.items():
                idents[number], found[number] = ident, statuses
            self._decided = {k: v for k, v in self._decided.items() if k[0] not in fresh}
            check_idents(idents)
            choices = self._select(found, idents)
        self._each(lambda number: self._replayers[number].finish(), numbers)
        return choices

    def read(self) -> tuple[list[StoreIdent], list[tuple[ReplicaStatus, ...]]]:
        """Return each store's identity and replica statuses; raise OldDisksError if one is old."""
        numbers = range(len(self._replayers))
        read = self._each(lambda number: self._replayers[number].read(), numbers)
        idents, found = [ident for ident, _ in read], [statuses for _, statuses in read]
        check_idents(idents)
        self._histories(idents, found).refuse_old()
        return idents, found

    def _histories(
        self, idents: Sequence[StoreIdent], found: Sequence[Sequence[ReplicaStatus]]
    ) -> Histories:
        pairs = zip(idents, self._places, strict=True)
        return Histories([Disk(path, ident, is_live) for ident, (path, is_live) in pairs], found)

    def _renew(
        self, renew: Renew, number: int
    ) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]] | None:
        if (candidate := renew(number)) is None:
            return None
        self._replayers[number] = candidate
        return candidate.read()

    def _select(
        self, found: list[tuple[ReplicaStatus, ...]], idents: Sequence[StoreIdent]
    ) -> dict[int, Choice]:
        """Alternate replica selection and Raft log replay; return the selections by Region ID.

        `found` has each store's replica statuses, and is updated in place.
        """
        ids, is_first = [ident.store_id for ident in idents], True
        choices = choose(found, ids, allow_minority=self._allow_minority)
        while not all(map(is_by_proof, found)) and (self._decide(choices) or is_first):
            found[:], is_first = self._each(self._apply, range(len(ids))), False
            choices = choose(found, ids, allow_minority=self._allow_minority)
        # The logs can reveal a recovery that a store's KV RocksDB has yet to record.
        histories = self._histories(idents, found)
        histories.refuse_old()
        histories.refuse_rivals()
        return choices

    def _apply(self, number: int) -> tuple[ReplicaStatus, ...]:
        decided = {
            region: conf_ver
            for (store_index, region), conf_ver in self._decided.items()
            if store_index == number
        }
        return self._replayers[number].apply(decided)

    def _decide(self, choices: dict[int, Choice]) -> bool:
        """Note which replicas may apply their whole Raft log, including uncommitted entries.

        `choices` has the result of comparing each Region's replicas. Return True if any replica
        gained this permission, or had it renewed after a membership change. The caller must then
        apply the logs again.
        """
        has_advanced = False
        for choice in choices.values():
            if not (choice.has_majority or self._allow_minority):
                continue
            for number in choice.decided:
                own = number, choice.region_id
                if self._decided.get(own, -1) < choice.config.conf_ver:
                    # conf_ver only grows, and is bounded by the logs, so the loop terminates.
                    self._decided[own] = choice.config.conf_ver
                    has_advanced = True
        return has_advanced


def check_idents(idents: Sequence[StoreIdent]) -> None:
    """Raise UsageError unless the stores are distinct and belong to one cluster."""
    seen: set[int] = set()
    for ident in idents:
        if ident.cluster_id != idents[0].cluster_id:
            raise UsageError(
                f"the stores belong to different clusters ({idents[0].cluster_id} and "
                f"{ident.cluster_id}); specify stores of only one cluster"
            )
        if ident.store_id in seen and len(idents) > 1:
            raise UsageError(
                f"store {ident.store_id} is specified twice; specify each store only once"
            )
        seen.add(ident.store_id)
