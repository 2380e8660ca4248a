"""Test that sealing is exact or rejected, for clusters stopped at any time and any store order.

The expected results come from the cluster model.
"""

from __future__ import annotations

import random
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.cluster.judge import Taken, judge
from tests.cluster.stores import Left, elect
from tests.support.backup.part_model import (
    PARTS,
    ROUNDS,
    Folder,
    _View,
    in_any_order,
    take_part,
    taken_of,
    to_run,
)
from tests.support.raft.rounds import play

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("part", range(PARTS))
def test_sealed_backup_has_all_committed_writes(tmp_path: Path, part: int) -> None:
    seen: Counter[str] = Counter()
    for seed in range(part, ROUNDS, PARTS):
        played = play(seed, tmp_path / str(seed))
        rng = random.Random(seed)
        lefts = {left.store.id: left for left in played.lefts}
        folder = Folder()
        for store in in_any_order(sorted(lefts), rng):
            take_part(folder, lefts[store])
        there = [lefts[store] for store in folder.states]
        runs = 0
        while asked := to_run(folder):
            seen["asked"] += 1
            take_part(folder, lefts[rng.choice(sorted(asked))])
            assert (runs := runs + 1) < 8 * len(there), f"seed {seed}: no end of it"
        taken = taken_of(folder)
        verdict = judge(played.cluster, there, taken)
        assert not verdict.wrong, f"seed {seed}: {verdict.wrong}"
        assert not verdict.unjust, f"seed {seed}: {verdict.unjust} refused without a reason"
        _compare(folder, there, taken, seed)
        seen["taken"] += verdict.taken_keys
        seen["refused"] += sum(verdict.reasons.values())
        shutil.rmtree(tmp_path / str(seed))
    print(dict(seen))
    assert seen["taken"] > (seen["taken"] + seen["refused"]) / 5
    assert seen["asked"] > 0 or ROUNDS < 200


def _compare(folder: Folder, lefts: Sequence[Left], taken: Sequence[Taken], seed: int) -> None:
    """Assert that one backup of all stores would select the Regions and data in `taken`."""
    _, regions, views = elect(lefts)
    together = [
        Taken(region.id, region.start_key, region.end_key, views[regions.numbers[region.id]])
        for region in regions.region_map.regions
        if region.id not in regions.refused
    ]
    assert set(folder.quorum().regions.refused) == set(regions.refused), seed

    def in_short(found: Sequence[Taken]) -> list[tuple[int, bytes, bytes, _View]]:
        return sorted((each.id, each.start, each.end, _data(each)) for each in found)

    assert in_short(taken) == in_short(together), seed


def _data(taken: Taken) -> _View:
    return {
        (family, key): value
        for (family, key), value in taken.records.items()
        if key[:1] == b"z" and taken.has(key[1:])
    }
