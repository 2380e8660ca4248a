"""Spread the reading of Regions over the stores that have identical replicas of them."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.replica_choice import Choice, ReplicaCandidate


def spread_over_stores(
    choices: Mapping[int, Choice],
    surveys: Sequence[Sequence[ReplicaStatus]],
    store_ids: Sequence[int],
    preferred_store: int | None = None,
) -> dict[int, Choice]:
    """Return `choices` with the Regions spread over stores that have identical replicas of them.

    `choices` has the selected replica by Region ID, and `surveys` has the replica statuses of each
    store in `store_ids`. `preferred_store` gets every Region that it can serve. The remaining
    Regions are assigned by rendezvous hashing, so a store that gets a Region when all stores are
    compared also gets it in any subset of the stores.
    """
    by_region = [{status.region_id: status for status in survey} for survey in surveys]

    def spread(choice: Choice) -> Choice:
        identical = [
            ReplicaCandidate(number, status)
            for number in choice.proved or choice.decided
            if is_identical(choice, number, status := by_region[number][choice.region_id])
        ]

        def rank(replica: ReplicaCandidate) -> tuple[bool, bytes]:
            store_id = store_ids[replica.number]
            digest = hashlib.sha256(f"{choice.region_id}:{store_id}".encode()).digest()
            return store_id == preferred_store, digest

        return replace(choice, best=max(identical, key=rank)) if identical else choice

    return {region_id: spread(choice) for region_id, choice in choices.items()}


def is_identical(choice: Choice, number: int, status: ReplicaStatus) -> bool:
    """Return whether the replica `status` can be read in place of the one selected in `choice`.

    `number` is the position of the replica's store in the list of stores.
    """
    if choice.proved:
        return number in choice.proved
    best = choice.best
    return (
        best is not None
        and not choice.unfit
        and best.number in choice.decided
        and number in choice.decided
        and status.has_data
        and not status.trouble
        and _position(status) == _position(best.replica_status)
    )


def _position(status: ReplicaStatus) -> tuple[object, ...]:
    # How far a log is applied is left out, because all of these stores apply all of it.
    return status.last_term, status.last_index, status.conf_ver, status.version, status.state
