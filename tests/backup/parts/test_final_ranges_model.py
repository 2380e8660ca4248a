"""Test that ranges finished by a quorum stay valid and complete while a cluster keeps changing."""

from __future__ import annotations

import itertools
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from bkctl.backup.parts.finished_ranges import select_disjoint
from bkctl.backup.parts.replica_selection import Waiting, run_replica_selection
from bkctl.backup.parts.state import PartState
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from tests.cluster.judge import Taken
from tests.cluster.simulator import Cluster
from tests.cluster.stores import Led, lose_power
from tests.cluster.writes import KEYS
from tests.support.backup.part_model import Folder, in_any_order, read_of
from tests.support.soak import rounds


def test_exact_cover_is_found_among_overlapping_ranges() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        cuts = [0, *sorted(rng.sample(range(1, 20), rng.randint(0, 6))), 20]
        pairs = [*itertools.pairwise(cuts), *(sorted(rng.sample(range(21), 2)) for _ in range(9))]
        rng.shuffle(pairs)
        spans = [(bytes([start]), bytes([end])) for start, end in pairs]
        keys = [key for number in select_disjoint(spans) for key in range(*pairs[number])]
        assert keys == list(range(20)), seed


@pytest.mark.thorough
def test_final_ranges_contain_all_writes_in_any_order_of_the_stores(tmp_path: Path) -> None:
    checked = 0
    for seed in range(rounds(6, soak=400)):
        cluster = Cluster(2_000_000 + seed)
        rng, folder = cluster.rng, Folder()
        cluster.run(rng.randint(200, 800))
        truth = {key: value for key, value in cluster.truth.data.items() if key[0] == "write"}
        for turn, store in enumerate(in_any_order(sorted(cluster.stores), rng)):
            candidate: Any = Led(
                lose_power(cluster.stores[store], tmp_path / f"{seed}-{turn}", rng)
            )
            for taken in _final_ranges(folder, candidate):
                keys = {key for key in KEYS if taken.has(key)}
                for record, value in truth.items():
                    if record[1][1:-8] in keys:
                        assert taken.records.get(record) == value, f"seed {seed}: {record}"
                        checked += 1
            cluster.run(rng.randint(0, 100))
    assert checked


def _final_ranges(folder: Folder, candidate: Any) -> list[Taken]:
    ident, _ = candidate.read()
    folder.own = ident.store_id

    def make(statuses: tuple[ReplicaStatus, ...], decided: Mapping[int, int]) -> PartState:
        return PartState(ident, statuses, decided, True, 1, "settings")

    quorum = run_replica_selection(candidate, make, folder, Waiting(None), allow_minority=False)
    candidate.finish()
    own = read_of(quorum, quorum.number_of(ident.store_id))
    return [
        Taken(region.id, region.start_key, region.end_key, dict(candidate.kv.data))
        for region in quorum.regions.region_map.regions
        if region.id in own and quorum.is_final_for(region.id)
    ]
