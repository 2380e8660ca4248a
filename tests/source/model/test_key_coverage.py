"""Test that a backup reports the keys that it covers, and omits keys only if allowed to.

The random tests simulate a cluster in which Regions split, change leaders and apply snapshots. PD's
Region maps are current, outdated or have gaps. Every key must be restored as the cluster had it, or
be reported as missing.
"""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from bkctl.backup.pipeline import take_backup
from bkctl.codec.memcomparable import encode
from bkctl.errors import UsageError
from bkctl.keys import KeySet
from bkctl.maintain.merge.merge import MergeRequest, merge
from bkctl.regions.local_state import PeerState
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.regions.region_map import RegionMap
from bkctl.repository.backup_dir.report import Report
from bkctl.storage.url import parse_storage
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.level import Level
from bkctl.verify.result import Verification
from bkctl.verify.verifier import Verifier
from tests.support.soak import rounds
from tests.support.source.coverage import (
    HERE,
    KEYS,
    THERE,
    Cluster,
    _commit,
    held,
    new_cluster,
    restored,
    take_night,
)
from tests.support.take_backup import Quiet, backup, request, whole

pytestmark = pytest.mark.usefixtures("one_process")

ROUNDS = rounds(2, soak=120)


def verified(repository: Path, name: str, **options: Any) -> Verification:
    spec = parse_storage(str(repository))
    with Verifier(spec, Level.SIZE, 1, **options) as verifier:
        return verifier.verify(name, Quiet())


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(ROUNDS))
def test_restored_data_matches_the_cluster(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    cluster = new_cluster(tmp_path / "store", rng)
    repository = tmp_path / "repo"
    cluster.move()
    stale = cluster.pd_map()
    for night in range(rng.randint(2, 5)):
        cluster.write_some()
        cluster.move()
        fresh = cluster.pd_map()
        regions = stale if rng.random() < 0.2 else list(fresh)
        if rng.random() < 0.2:
            regions = [region for region in regions if region is not rng.choice(regions)]
        stale = fresh
        report = take_night(
            cluster, repository, regions, f"n{night}", allow_gaps=rng.random() < 0.7
        )
        if report.status == "ok":
            _check(cluster, repository, report, tmp_path / f"r{night}")


def _check(cluster: Cluster, repository: Path, report: Report, target: Path) -> None:
    """Assert that a restore or merge of a backup has correct data, and reports missing keys."""
    truth = cluster.as_of(report.end_ts)
    try:
        result = restored(repository, target, name=report.name)
        is_whole = True
    except UsageError:
        result = restored(repository, target, name=report.name, allow_gaps=True)
        is_whole = False
    assert (verified(repository, report.name).status == "ok") is is_whole
    assert verified(repository, report.name, allow_gaps=True).status == "ok"
    holes = [keys for hole in result.plan.holes for keys in hole.keys.ranges]
    assert bool(holes) is not is_whole
    told = KeySet.of((*result.plan.uncovered.ranges, *holes))
    expected = {key: value for key, value in truth.items() if key not in told}
    assert held(target, report.end_ts) == expected
    spec = parse_storage(str(repository))
    merged = merge(MergeRequest(spec, report.name, "m", allow_gaps=not is_whole), Quiet())
    if merged.report is not None:
        again = restored(repository, target.with_name(f"{target.name}-m"), name="m")
        assert held(again.target, report.end_ts) == expected
        shutil.rmtree(repository / "m")


WHOLE = [Region(2, b"", b"", RegionEpoch(1, 1), (HERE, THERE), HERE)]
HALVES = [
    Region(2, b"", encode(b"k12"), RegionEpoch(1, 2), (HERE, THERE), HERE),
    Region(3, encode(b"k12"), b"", RegionEpoch(1, 2), (HERE, THERE), HERE),
]


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    cluster = new_cluster(tmp_path / "store", random.Random(1))
    cluster.regions = list(HALVES)
    cluster.write_states()
    for key in KEYS:
        cluster.truth[key] = [(cluster.tick(), b"old")]
        _commit(cluster.opened, key, cluster.ts, b"old")
    return cluster


def test_gap_in_the_region_map_fails_unless_gaps_are_allowed(
    cluster: Cluster, tmp_path: Path
) -> None:
    report = take_night(cluster, tmp_path / "repo", HALVES[:1], "b")
    assert report.status == "failed"
    assert [(e.kind, e.start_key, e.end_key) for e in report.errors] == [
        ("region_not_found", b"k12", b"")
    ]
    assert not (tmp_path / "repo" / "b").exists()
    report = take_night(cluster, tmp_path / "repo", HALVES[:1], "b", allow_gaps=True)
    assert report.status == "ok"
    assert [each.keys.start_key for each in report.uncovered] == [b"k12"]
    assert [each.keys.end_key for each in report.covered or ()] == [b"k12"]


@pytest.mark.parametrize(
    ("regions", "kind"),
    [
        (WHOLE, "epoch_not_match"),
        ([structs.replace(HALVES[0], end_key=encode(b"k11")), HALVES[1]], "epoch_not_match"),
        ([HALVES[0], structs.replace(HALVES[1], id=9)], "region_not_found"),
    ],
)
def test_a_map_that_the_store_contradicts_fails_those_ranges(
    cluster: Cluster, tmp_path: Path, regions: list[Region], kind: str
) -> None:
    report = take_night(cluster, tmp_path / "repo", regions, "b", allow_gaps=True)
    assert report.status != "ok"
    assert {error.kind for error in report.errors} == {kind}


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        (PeerState.APPLYING, "not_leader"),
        (PeerState.UNAVAILABLE, "not_leader"),
        (PeerState.TOMBSTONE, "region_not_found"),
    ],
)
def test_a_region_without_its_data_here_fails(
    cluster: Cluster, tmp_path: Path, state: PeerState, kind: str
) -> None:
    cluster.put_states({3: state})
    report = take_night(cluster, tmp_path / "repo", HALVES, "b", allow_gaps=True)
    assert [(error.region_id, error.kind) for error in report.errors] == [(3, kind)]


def test_learner_replica_is_reported(cluster: Cluster, tmp_path: Path) -> None:
    learner = [
        structs.replace(r, peers=(Peer(1, 1, "Learner"), THERE), leader=None) for r in HALVES
    ]
    cluster.regions = learner
    cluster.write_states()
    region_map = RegionMap.build(learner, "store")
    report = backup(
        cluster.store,
        tmp_path / "repo",
        load_regions=lambda source: (region_map, []),
        end_ts=cluster.tick(),
    )
    assert [(each.region_id, each.replica, each.role) for each in report.replicas] == [
        (2, "unknown", "learner"),
        (3, "unknown", "learner"),
    ]


def test_backup_without_a_region_map_warns_of_missing_writes(
    cluster: Cluster, tmp_path: Path
) -> None:
    report = backup(cluster.store, tmp_path / "repo", load_regions=whole, end_ts=cluster.tick())
    assert report.status == "ok"
    assert "it is unknown which regions are up to date on this store" in report.notes[0]


def test_keys_missing_from_the_base_are_backed_up_in_full(cluster: Cluster, tmp_path: Path) -> None:
    repository = tmp_path / "repo"
    assert take_night(cluster, repository, HALVES[:1], "n0", allow_gaps=True).total_kvs == 12
    report = take_night(cluster, repository, HALVES, "n1")
    assert report.status == "ok"
    assert report.total_kvs == 12
    assert [(each.keys.start_key, each.start_ts) for each in report.covered or ()] == [
        (b"", report.start_ts),
        (b"k12", 0),
    ]
    _check(cluster, repository, report, tmp_path / "r")
    assert held(tmp_path / "r", cluster.ts) == dict.fromkeys(KEYS, b"old")
    spec = parse_storage(str(repository))
    with Verifier(spec, Level.DEEP, 1) as verifier:
        against = Against(
            SourceOptions(cluster.store), lambda source: (RegionMap.build(HALVES), [])
        )
        assert verifier.verify("n1", Quiet(), against).status == "ok"


@pytest.mark.thorough
def test_returning_region_replaces_its_older_data(cluster: Cluster, tmp_path: Path) -> None:
    repository = tmp_path / "repo"
    assert take_night(cluster, repository, HALVES, "n0").status == "ok"
    gone = take_night(cluster, repository, HALVES[:1], "n1", allow_gaps=True)
    with pytest.raises(UsageError, match=r"n1 left out keys 6B3132 to the end") as refusal:
        restored(repository, tmp_path / "refused", name="n1")
    assert [each.values for each in refusal.value.advice] == [{"allow_gaps": True}]
    _check(cluster, repository, gone, tmp_path / "r1")
    _commit(cluster.opened, b"k20", cluster.tick(), None)
    cluster.truth[b"k20"].append((cluster.ts, None))
    report = take_night(cluster, repository, HALVES, "n2")
    _check(cluster, repository, report, tmp_path / "r2")
    assert b"k20" not in held(tmp_path / "r2", cluster.ts)


def test_latest_skips_backups_of_a_limited_key_range(cluster: Cluster, tmp_path: Path) -> None:
    repository = tmp_path / "repo"
    windows: tuple[dict[str, Any], ...] = ({}, {"start_key": b"k05", "end_key": b"k07"})
    for name, window in zip(("whole", "part"), windows, strict=True):
        region_map = RegionMap.build(HALVES)
        backup(
            cluster.store,
            repository,
            load_regions=lambda source, region_map=region_map: (region_map, []),
            end_ts=cluster.tick(),
            name=name,
            **window,
        )
    assert [each.name for each in restored(repository, tmp_path / "r").plan.chain] == ["whole"]
    limited = restored(repository, tmp_path / "p", name="part").plan.limited_to
    assert limited is not None
    assert (limited.start_key, limited.end_key) == (b"k05", b"k07")


def test_rejected_region_is_reported_before_other_ranges_are_read(
    cluster: Cluster, tmp_path: Path
) -> None:
    region_map = RegionMap.build([HALVES[0], structs.replace(HALVES[1], id=9)])
    told: list[str] = []
    wanted = request(
        cluster.store,
        tmp_path / "repo",
        load_regions=lambda source: (region_map, []),
        end_ts=cluster.tick(),
        name="b",
    )
    report = take_backup(wanted, Quiet(told.append), notify=told.append)
    assert (report.ranges.done, report.ranges.failed) == (1, 1)
    assert "region 9 cannot be backed up, so the backup will not be published" in told[0]
    assert "range_done" in told[1:]
