"""Tests verifying a backup against several stores, using each Region's selected replica."""

from __future__ import annotations

import random
from itertools import pairwise
from pathlib import Path

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.raft.regions import ClusterRegions, Refusal
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.region_map import RegionMap, SkippedRegion, whole_key_space
from bkctl.storage.url import parse_storage
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against, place_segment
from bkctl.verify.against.segments import ComparedRange
from bkctl.verify.level import Level
from bkctl.verify.result import Verification
from bkctl.verify.verifier import Verifier
from tests.cluster.stores import write_rocksdb
from tests.support.console import Outcome, bkctl
from tests.support.raft.rounds import play
from tests.support.real_stores import truth, unpack
from tests.support.soak import some
from tests.support.take_backup import Quiet, backup

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


def verify(repository: Path, paths: list[Path], *, allow_minority: bool = False) -> Verification:
    first, *others = map(SourceOptions, paths)
    given = Against(
        first,
        lambda source: (whole_key_space(), []),
        tuple(others),
        selects_replicas=True,
        allow_minority=allow_minority,
    )
    with Verifier(parse_storage(str(repository)), Level.SIZE, 1) as verifier:
        return verifier.verify("b", Quiet(), given)


@pytest.mark.parametrize("seed", some(8, soak=(0, 1, 10)))
def test_backup_of_several_stores_matches_the_stores(tmp_path: Path, seed: int) -> None:
    """With a subset of the stores, each Region that still has a quorum must match too."""
    played = play(seed, tmp_path)
    first, *others = paths = [write_rocksdb(left) for left in played.lefts]
    report = backup(
        first,
        tmp_path / "repo",
        load_regions=lambda source: (whole_key_space(), []),
        others=tuple(map(SourceOptions, others)),
        selects_replicas=True,
        allow_gaps=True,
        name="b",
        end_ts=played.cluster.ts,
    )
    assert report.status == "ok"
    found = verify(tmp_path / "repo", paths)
    assert found.differences is not None
    assert found.differences.total == 0
    if not report.uncovered:
        assert found.status == "ok", found.errors
    rng = random.Random(seed)
    fewer = rng.sample(paths, max(1, len(paths) - 1))
    found = verify(tmp_path / "repo", fewer)
    assert found.differences is not None
    assert found.differences.total == 0
    assert found.status in ("ok", "failed")


@pytest.mark.parametrize("seed", some(0, soak=(8,)))
def test_backup_chain_of_several_stores_matches_the_stores(seed: int, tmp_path: Path) -> None:
    played = play(seed, tmp_path)
    first, *others = paths = [write_rocksdb(left) for left in played.lefts]
    end_ts = played.cluster.ts
    for number, ts in enumerate((end_ts // 2, end_ts * 3 // 4, end_ts)):
        report = backup(
            first,
            tmp_path / "repo",
            load_regions=lambda source: (whole_key_space(), []),
            others=tuple(map(SourceOptions, others)),
            selects_replicas=True,
            allow_gaps=True,
            incremental=True,
            name="b" if ts == end_ts else f"b{number}",
            end_ts=ts,
        )
        assert (report.status, bool(report.start_ts)) == ("ok", number > 0)
    found = verify(tmp_path / "repo", paths)
    assert found.differences is not None
    assert (found.differences.total, found.differences.causes) == (0, {})
    assert not found.differences.since


def real(repository: Path, stores: list[Path], *given: object) -> Outcome:
    words = [word for store in stores for word in ("--against", store)]
    return bkctl("verify", "--storage", repository, "--level", "size", *words, *given, "--json")


def test_a_real_cluster(tmp_path: Path) -> None:
    stores, repository = unpack("dead3", tmp_path), tmp_path / "repository"
    window = next(w for w in truth("dead3")["windows"] if w["name"] == "acked")
    made = bkctl(
        "backup",
        *(word for store in stores for word in ("--db", store)),
        "--region-map",
        "store",
        "--storage",
        repository,
        "--name",
        "b",
        "--progress",
        "none",
        "--start-key",
        window["start_key"],
        "--end-key",
        window["end_key"],
        "--end-ts",
        window["end_ts"],
    )
    assert made.code == 0, made.stderr
    for given in some(stores, stores[::2], soak=(stores[:2],)):
        done = real(repository, given, "--region-map", "store")
        assert (done.code, done.document["status"]) == (0, "ok"), done.document
        since = {"changed": 0, "gone": 0, "expired": 0}
        assert done.document["differences"] == {
            "total": 0,
            "first": [],
            "causes": {},
            "since": since,
        }
    assert real(repository, [tmp_path / "tikv*"]).code == 0
    # The third alone cannot tell, and lacks acknowledged writes.
    done = real(repository, stores[2:], "--region-map", "store")
    assert (done.code, done.document["status"]) == (1, "failed")
    assert done.document["differences"]["total"] == 0
    assert "were not compared: region 10: no Raft quorum: 1 of the Region's 3 voters" in "\n".join(
        done.document["errors"]
    )
    done = real(repository, stores[2:], "--region-map", "store", "--allow-minority")
    assert (done.code, done.document["status"]) == (5, "differs")
    # A store that cannot be opened is left out, as in a backup.
    for path in (stores[2] / "db").glob("MANIFEST-*"):
        path.write_bytes(b"corrupt" * 100)
    done = real(repository, stores)
    assert (done.code, done.document["differences"]["total"]) == (0, 0), done.document
    assert "tikv3" in done.stderr
    # Keys that the other stores have lost too are not differences.
    for store in stores[:2]:
        for path in (store / "db").glob("*.sst"):
            path.write_bytes(bytes(path.stat().st_size))
    done = real(repository, stores)
    assert (done.code, done.document["differences"]["total"]) == (1, 0), done.document
    assert "were not compared" in done.document["errors"][0]


def test_incompatible_options_are_refused(tmp_path: Path) -> None:
    stores = [tmp_path / "a", tmp_path / "b"]
    done = real(tmp_path, stores, "--region-map", "none")
    assert done.code == 2
    assert "specify --region-map store, or remove --region-map" in done.stderr
    done = real(tmp_path, stores, "--wal-dir", tmp_path)
    assert done.code == 2
    assert "--wal-dir applies to a single store, but --against selects" in done.stderr
    done = real(tmp_path, [tmp_path / "none*"])
    assert (done.code, "--against" in done.stderr) == (2, True)


@pytest.mark.parametrize("is_raw", [True, False])
def test_each_key_is_assigned_once_to_its_regions_store(is_raw: bool) -> None:
    for seed in range(300):
        _check_parts(seed, is_raw)


def _check_parts(seed: int, is_raw: bool) -> None:
    rng = random.Random(seed)
    keys = [bytes([65 + number]) for number in range(12)]
    cuts = [b"", *sorted(rng.sample(keys, rng.randint(1, 6))), b""]
    bounds = list(pairwise(cuts))

    def coded(key: bytes) -> bytes:
        return key if is_raw or not key else encode(key)

    kinds: dict[int, str] = {}
    regions, skipped, refused, numbers = [], [], {}, {}
    for region_id, (start, end) in enumerate(bounds, 1):
        kinds[region_id] = kind = rng.choice(("read", "read", "refused", "skipped", "gap"))
        if kind in ("read", "refused"):
            epoch = RegionEpoch(1, 1)
            regions.append(Region(region_id, coded(start), coded(end), epoch))
            numbers[region_id] = rng.randint(0, 2)
        if kind == "refused":
            refused[region_id] = Refusal("not_leader", "refused")
        if kind == "skipped":
            skipped.append(SkippedRegion(region_id, "skipped", (coded(start), coded(end))))
    chosen = ClusterRegions(RegionMap.build(regions, "store"), tuple(skipped), numbers, refused, ())
    first, last = sorted((rng.choice([b"", *keys]), rng.choice([*keys, b"Z"])))
    last = rng.choice((last, b"")) if last > first else b""
    parts = list(place_segment(ComparedRange(first, last, ()), chosen, is_raw))
    assert (parts[0][0].start_key, parts[-1][0].end_key) == (first, last)
    assert all(p[0].end_key == q[0].start_key for p, q in pairwise(parts))
    for key in (each + more for each in [b"", *keys] for more in (b"", b"x")):
        if key < first or (last and key >= last):
            continue
        own = next(n for n, (s, e) in enumerate(bounds, 1) if s <= key and (not e or key < e))
        within = [
            p for p in parts if p[0].start_key <= key and (not p[0].end_key or key < p[0].end_key)
        ]
        ((_, number, trouble),) = within
        if kinds[own] == "read":
            assert (number, trouble) == (numbers[own], "")
        else:
            assert kinds[own] in trouble or (kinds[own] == "gap" and trouble)
