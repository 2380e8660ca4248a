"""Test that the work of a rescue grows in proportion to the number of damaged Regions."""

from __future__ import annotations

import cProfile
import random
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from bkctl.codec.proto.raft_serverpb_pb2 import RaftApplyState
from bkctl.keys import ALL_KEYS, KeyRange, KeySet, overlapping
from bkctl.raft.raft_apply.stored_replicas import apply_state_key
from bkctl.repository.backup_dir.recovery_point import RecoveryPoints
from bkctl.source.model.scope import Scope
from bkctl.source.plan.assignment import assign
from bkctl.source.stores import open_salvaged
from bkctl.store.open_store import SourceOptions
from examples.tikv_store import TikvStore
from tests.cluster.stores import FAMILIES


def store_without_raft_log(path: Path, regions: int) -> Path:
    """Create a store whose Regions have all applied entries of a Raft log that is gone."""
    cuts = [b"", *(b"k%06d" % number for number in range(1, regions)), b""]
    with TikvStore(path / "db") as store:
        store.set_regions([(2 + 2 * n, cuts[n], cuts[n + 1], 5) for n in range(regions)])
    options = Options(raw_mode=True)
    db = Rdict(str(path / "db"), options, column_families=dict.fromkeys(FAMILIES, options))
    raft = db.get_column_family("raft")
    for number in range(regions):
        raft[apply_state_key(2 + 2 * number)] = RaftApplyState(applied_index=9).SerializeToString()
    del raft
    db.close()
    (path / "db" / "rocksdict-config.json").unlink()
    return path


def calls_to_assign(path: Path, regions: int) -> int:
    options = SourceOptions(store_without_raft_log(path, regions))
    with open_salvaged([options]) as stores, cProfile.Profile() as profile:
        found = assign(stores, Scope(1000), lambda: False)
    assert (len(found.uncertain), found.doubtful) == (regions, ALL_KEYS)
    return sum(each.callcount for each in profile.getstats())


@pytest.mark.thorough
def test_four_times_the_regions_take_about_four_times_the_steps(tmp_path: Path) -> None:
    few, many = (calls_to_assign(tmp_path / str(count), count) for count in (50, 200))
    assert many < 5 * few


def random_range(chance: random.Random) -> KeyRange:
    start, end = sorted(chance.sample(range(1, 30), 2))
    return KeyRange(bytes([start]) * (start > 2), bytes([end]) * (end < 28))


def test_the_binary_search_agrees_with_a_linear_search() -> None:
    chance = random.Random(1)
    for _ in range(300):
        cuts = [b"", *(bytes([cut]) for cut in sorted(chance.sample(range(1, 30), 8))), b""]
        ranges = [KeyRange(*cuts[n : n + 2]) for n in range(9) if chance.random() < 0.7]
        keys = random_range(chance)
        wanted = [n for n, each in enumerate(ranges) if KeySet((each,)) & KeySet((keys,))]
        assert list(overlapping(ranges, keys)) == wanted


def test_each_key_gets_the_earliest_of_many_recovery_points() -> None:
    chance = random.Random(1)
    for _ in range(30):
        entries = [(chance.randint(1, 20), KeySet((random_range(chance),))) for _ in range(9)]
        points = RecoveryPoints.of(entries)
        for key in (bytes([number]) for number in range(31)):
            wanted = sorted(ts for ts, keys in entries if key in keys)[:1]
            assert [ts for ts, keys in points.parts if key in keys] == wanted
