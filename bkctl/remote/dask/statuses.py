"""Receive the replica statuses of remote stores, and keep what they have in common only once.

A large cluster has a million replicas, whose statuses would fill most of the coordinator's memory.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.remote.dask.messages import Parcel

_PER_PARCEL = 1024
_OF_THE_REGION = ("region_id", "start_key", "end_key", "voters", "peer_ids")


def pack_statuses(statuses: Sequence[ReplicaStatus]) -> list[Parcel]:
    """Return the statuses in small parcels, which the receiver opens one at a time."""
    return [Parcel(statuses[at : at + _PER_PARCEL]) for at in range(0, len(statuses), _PER_PARCEL)]


class StatusPool:
    """Opens the parcels of several stores; it is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._first: dict[int, ReplicaStatus] = {}

    def unpack(
        self, parcels: Sequence[Parcel], earlier: Sequence[ReplicaStatus] = ()
    ) -> tuple[ReplicaStatus, ...]:
        """Return a store's statuses; `earlier` are those that the same store has sent before."""
        with self._lock:
            return tuple(self._shared(parcels, {each.region_id: each for each in earlier}))

    def _shared(
        self, parcels: Sequence[Parcel], earlier: dict[int, ReplicaStatus]
    ) -> Iterator[ReplicaStatus]:
        for status in (each for parcel in parcels for each in parcel.open()):
            first = self._first.setdefault(status.region_id, status)
            if status == first:
                yield first
            elif status == earlier.get(status.region_id):
                yield earlier[status.region_id]
            else:
                same = (e for e in _OF_THE_REGION if getattr(first, e) == getattr(status, e))
                yield replace(status, **{name: getattr(first, name) for name in same})
