"""Test that a replica which an earlier quorum vouches for has all the writes of that time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bkctl.raft.caught_up import accept_caught_up
from bkctl.raft.regions import cluster_regions
from bkctl.raft.replica_selection import Election
from tests.cluster.simulator import Cluster
from tests.cluster.stores import Led, Left, elect, lose_power
from tests.support.soak import rounds


def stop(cluster: Cluster, folder: Path) -> list[Left]:
    return [lose_power(s, folder / str(n), cluster.rng) for n, s in cluster.stores.items()]


def writes_in(records: Any, start: bytes, end: bytes) -> set[bytes]:
    keys = (key for family, key in records if family == "write")
    return {key for key in keys if start <= key[1:-8] and (not end or key[1:-8] < end)}


@pytest.mark.thorough
@pytest.mark.usefixtures("at_once")
def test_accepted_replicas_have_the_earlier_writes_and_no_uncommitted_ones(tmp_path: Path) -> None:
    accepted = refused = 0
    for seed in range(rounds(8, soak=300)):
        cluster = Cluster(seed)
        cluster.run(cluster.rng.randint(100, 600))
        earlier, regions, _ = elect(stop(cluster, tmp_path / f"{seed}-first"))
        acknowledged = dict(cluster.truth.data)
        cluster.run(cluster.rng.choice((0, 20, 100, 400)))
        for left in stop(cluster, tmp_path / f"{seed}-second"):
            led: Any = [Led(left)]
            choices = Election(led, allow_minority=False).hold()
            vouched = accept_caught_up(choices, earlier, regions)
            found = cluster_regions(vouched, led, allow_minority=False)
            refused += len(found.refused)
            for region in found.region_map.regions:
                if region.id in found.refused or choices[region.id].has_majority:
                    continue
                bounds = region.start_key, region.end_key
                committed = writes_in(cluster.truth.data, *bounds)
                own = writes_in(led[0].kv.data, *bounds)
                assert writes_in(acknowledged, *bounds) & committed <= own <= committed, seed
                accepted += 1
    assert accepted > 10
    assert refused > 0
