"""Applies raft logs as far as the choice among replicas decides, until that does not change.

What one choice decides ends where peers change: who decides the rest is chosen by the new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.cluster.replica_choice import Choice, choose
from bkctl.errors import UsageError
from bkctl.store.datadir.store_ident import StoreIdent


class Candidate(Protocol):
    """A store in an election, wherever it is: see
    `bkctl.cluster.raft_apply.replayer.RaftReplayer`."""

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        """Who the store is, and where each of its regions stands by its raft log."""

    def apply(self, decided: Mapping[int, int] | None = None) -> tuple[ReplicaStatus, ...]:
        """Apply the log to the ends that are decided, by region; give what came of each."""

    def finish(self) -> None:
        """Nothing more will be decided."""


Each = Callable[[Callable[[int], Any], Sequence[int]], list[Any]]
"""Calls a function for each store's number; gives the answers in the same order."""


class Election:
    """One election among stores; its choices are what each region is to be read by."""

    def __init__(
        self,
        replayers: Sequence[Candidate],
        *,
        allow_minority: bool,
        each: Each = lambda ask, numbers: list(map(ask, numbers)),
    ) -> None:
        """`each` asks all stores for the same thing, one after the other or at once."""
        self._replayers, self._allow_minority, self._each = replayers, allow_minority, each
        # By store and region the conf_ver of the peers who decided last.
        self._decided: dict[tuple[int, int], int] = {}

    def hold(self) -> dict[int, Choice]:
        """What is chosen in the end."""
        numbers = range(len(self._replayers))
        read = self._each(lambda number: self._replayers[number].read(), numbers)
        idents = [ident for ident, _ in read]
        _check_idents(idents)
        ids = [ident.store_id for ident in idents]
        found, is_first = [replica_statuses for _, replica_statuses in read], True
        choices = choose(found, ids, allow_minority=self._allow_minority)
        while self._decide(choices) or is_first:
            found, is_first = self._each(self._apply, numbers), False
            choices = choose(found, ids, allow_minority=self._allow_minority)
        self._each(lambda number: self._replayers[number].finish(), numbers)
        return choices

    def _apply(self, number: int) -> tuple[ReplicaStatus, ...]:
        decided = {region: told for (own, region), told in self._decided.items() if own == number}
        return self._replayers[number].apply(decided)

    def _decide(self, choices: dict[int, Choice]) -> bool:
        """Take in what is decided; tell whether that is more than before."""
        is_more = False
        for choice in choices.values():
            if not (choice.has_majority or self._allow_minority):
                continue
            for number in choice.decided:
                own = number, choice.region_id
                if self._decided.get(own, -1) < choice.config.conf_ver:
                    # It only grows, and not beyond what the logs hold: this comes to an end.
                    self._decided[own] = choice.config.conf_ver
                    is_more = True
        return is_more


def _check_idents(idents: Sequence[StoreIdent]) -> None:
    """Raise UsageError unless they are different stores of one cluster."""
    seen: set[int] = set()
    for ident in idents:
        if ident.cluster_id != idents[0].cluster_id:
            raise UsageError(
                f"the stores are of different clusters ({idents[0].cluster_id} and "
                f"{ident.cluster_id}); give those of one"
            )
        if ident.store_id in seen and len(idents) > 1:
            raise UsageError(f"store {ident.store_id} is given twice; give each store once")
        seen.add(ident.store_id)
