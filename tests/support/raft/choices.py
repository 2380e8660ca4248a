"""Describe replicas, and choose among them."""

from __future__ import annotations

from typing import Any

from bkctl.raft.raft_apply.replica_status import Completeness, ReplicaStatus
from bkctl.raft.replica_choice import Choice, choose

THREE = (1, 2, 3)


def replica_status(log: tuple[int, int] = (6, 10), **facts: Any) -> ReplicaStatus:
    """Return a voter's replica status. By default, each peer's ID is its store's ID."""
    voters = facts.pop("voters", THREE)
    values: dict[str, Any] = {
        "region_id": 2,
        "state": "normal",
        "role": "voter",
        "conf_ver": 1,
        "version": 1,
        "start_key": b"",
        "end_key": b"",
        "voters": voters,
        "outgoing": (),
        "applied": 5,
        "applied_to": 5,
        "commit": 5,
        "last_index": log[1],
        "last_term": log[0],
        "term": log[0],
        "entries": 0,
        "size": 0,
        "completeness": Completeness.UNKNOWN,
        "trouble": "",
        "peer_ids": tuple((store, store) for store in voters),
    }
    return ReplicaStatus(**(values | facts))


def choose_of(
    stores: dict[int, list[ReplicaStatus]], *, allow_minority: bool = False
) -> dict[int, Choice]:
    return choose([*stores.values()], [*stores], allow_minority=allow_minority)


def chosen(stores: dict[int, list[ReplicaStatus]], region_id: int = 2) -> Choice:
    return choose_of(stores)[region_id]
