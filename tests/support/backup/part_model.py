"""Take the per-store backups of a simulated cluster in any order."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.replica_selection import Waiting, run_replica_selection
from bkctl.backup.parts.state import AsOf, PartState, read_state
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.storage.stored import StoredObject
from tests.cluster.judge import Taken
from tests.cluster.stores import Led, Left
from tests.support.soak import rounds

ROUNDS = rounds(24, soak=900)
PARTS = 6

_View = dict[tuple[str, bytes], bytes]


class Folder:
    """An in-memory backup directory, with each store's encoded state and finished Regions."""

    def __init__(self) -> None:
        self.states: dict[int, bytes] = {}
        self.done: dict[tuple[int, int], tuple[AsOf, _View]] = {}
        self.own = 0

    def others(self) -> Sequence[PartState]:
        return [self.read(store) for store in self.states if store != self.own]

    def others_signature(self) -> object:
        return None

    def record(self, state: PartState) -> None:
        self.states[state.store_id] = state.encode()

    def read(self, store: int) -> PartState:
        return read_state(StoredObject.of_bytes(self.states[store]), "state")

    def quorum(self) -> Quorum:
        return Quorum.of(map(self.read, self.states), allow_minority=False)


def in_any_order(stores: list[int], rng: random.Random) -> list[int]:
    """Return a random order in which stores run their backups, with omissions and repeats."""
    runs = [store for store in stores if rng.random() < 0.9] or stores[:1]
    runs += rng.choices(runs, k=rng.choice((0, 0, 1, 3)))
    rng.shuffle(runs)
    return runs


def take_part(folder: Folder, left: Left) -> None:
    """Simulate one store's `--part` backup: select replicas, and record its selected Regions."""
    candidate: Any = Led(left)
    ident, _ = candidate.read()
    folder.own = ident.store_id

    def make(replica_statuses: tuple[ReplicaStatus, ...], decided: Mapping[int, int]) -> PartState:
        return PartState(ident, replica_statuses, decided, False, 1, "settings")

    quorum = run_replica_selection(candidate, make, folder, Waiting(None), allow_minority=False)
    candidate.finish()
    own = quorum.number_of(ident.store_id)
    for region_id in read_of(quorum, own):
        as_of = quorum.states[own].as_of(region_id)
        folder.done[ident.store_id, region_id] = as_of, dict(candidate.kv.data)


def read_of(quorum: Quorum, number: int) -> list[int]:
    """Return the IDs of the Regions whose selected replica is on the store with index `number`."""
    regions = quorum.regions
    return [
        region.id
        for region in regions.region_map.regions
        if region.id not in regions.refused and regions.numbers.get(region.id) == number
    ]


def to_run(folder: Folder) -> set[int]:
    """The stores that have to run before the backup can be sealed."""
    quorum = folder.quorum()
    found = set(quorum.behind)
    for number, state in enumerate(quorum.states):
        for region_id in read_of(quorum, number):
            as_of = folder.done.get((state.store_id, region_id), ((), {}))[0]
            if as_of != state.as_of(region_id):
                found.add(state.store_id)
    return found


def taken_of(folder: Folder) -> list[Taken]:
    quorum = folder.quorum()
    return [
        Taken(
            region.id,
            region.start_key,
            region.end_key,
            folder.done[state.store_id, region.id][1],
        )
        for number, state in enumerate(quorum.states)
        for region in quorum.regions.region_map.regions
        if region.id in read_of(quorum, number)
    ]
