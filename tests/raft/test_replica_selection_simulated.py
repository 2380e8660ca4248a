"""Tests replica selection on simulated clusters that were stopped at random moments.

Each Region must have all committed writes or be refused. The module `judge` checks this.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from bkctl.codec.memcomparable import decode
from bkctl.raft.regions import ClusterRegions
from bkctl.raft.stores import LocalStores
from bkctl.regions.region_map import whole_key_space
from bkctl.store.db.database import Database
from bkctl.store.open_store import SourceOptions
from tests.cluster.judge import Taken, judge
from tests.cluster.stores import FAMILIES, elect, write_rocksdb
from tests.support.raft.rounds import Round, play
from tests.support.soak import rounds
from tests.support.source.coverage import held, restored
from tests.support.take_backup import backup

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(48, soak=2000)
PARTS = 6

_Records = dict[tuple[str, bytes], bytes]


def taken_of(regions: ClusterRegions, views: Sequence[_Records]) -> list[Taken]:
    return [
        Taken(region.id, region.start_key, region.end_key, views[regions.numbers[region.id]])
        for region in regions.region_map.regions
        if region.id not in regions.refused
    ]


@pytest.mark.parametrize("part", range(PARTS))
def test_selected_replicas_have_all_committed_writes(tmp_path: Path, part: int) -> None:
    reasons: Counter[str] = Counter()
    for seed in range(part, ROUNDS, PARTS):
        folder = tmp_path / str(seed)
        played = play(seed, folder)
        _, regions, views = elect(played.lefts)
        taken = taken_of(regions, views)
        verdict = judge(played.cluster, played.lefts, taken)
        assert not verdict.wrong, f"seed {seed}: {verdict.wrong}"
        assert not verdict.unjust, f"seed {seed}: {verdict.unjust} refused without a reason"
        reasons += verdict.reasons
        reasons["taken"] += verdict.taken_keys
        if seed % 3 == 0:
            _check_minority(played, taken)
        shutil.rmtree(folder)
    print(f"keys: {dict(reasons)}")
    assert reasons["taken"] > reasons.total() / 4


def _check_minority(played: Round, sure: Sequence[Taken]) -> None:
    """Assert that replica selection with `allow_minority` reads no key twice."""
    _, regions, views = elect(played.lefts, allow_minority=True)
    taken = taken_of(regions, views)
    assert not regions.refused or all(r.kind == "corruption" for r in regions.refused.values())
    verdict = judge(played.cluster, played.lefts, taken)
    assert not any("twice" in each for each in verdict.wrong)
    if verdict.wrong:
        assert regions.minority or len(taken) != len(sure)


@pytest.mark.parametrize("seed", [13])
def test_stores_on_disk_are_read_like_stores_in_memory(tmp_path: Path, seed: int) -> None:
    played = play(seed, tmp_path)
    choices, regions, views = elect(played.lefts)
    options = [SourceOptions(write_rocksdb(left)) for left in played.lefts]
    with LocalStores(options, selects_replicas=True) as stores:
        assert stores.choices == choices
        assert stores.regions == regions
        for source, view in zip(stores.sources, views, strict=True):
            database = Database(source.db_dir, source.path)
            found = {
                (family, key): value
                for family in FAMILIES
                for key, value in database.scan(family, b"", b"\xff").take(1 << 20)
            }
            database.close()
            assert found == view


@pytest.mark.parametrize("seed", [6, 13])
def test_backup_has_the_latest_values_or_fails(tmp_path: Path, seed: int) -> None:
    played = play(seed, tmp_path)
    _, regions, views = elect(played.lefts)
    verdict = judge(played.cluster, played.lefts, taken_of(regions, views))
    first, *others = [SourceOptions(write_rocksdb(left)) for left in played.lefts]
    report = backup(
        first.path,
        tmp_path / "repo",
        load_regions=lambda source: (whole_key_space(), []),
        others=tuple(others),
        selects_replicas=True,
        name="b",
        end_ts=played.cluster.ts,
    )
    assert (report.status == "ok") is not bool(verdict.reasons)
    assert (tmp_path / "repo" / "b" / "backupmeta").exists() is (report.status == "ok")
    if report.status != "ok":
        assert report.errors
        return
    restored(tmp_path / "repo", tmp_path / "restored", name="b")
    found = held(tmp_path / "restored", played.cluster.ts)
    for key, value in _last_values(played.cluster.truth.data).items():
        assert found[key] >= value
        assert len(found[key]) >= len(value)


def _last_values(records: _Records) -> dict[bytes, bytes]:
    """Return the newest value of each user key in the write CF `records`."""
    found: dict[bytes, bytes] = {}
    for (family, key), record in sorted(records.items(), reverse=True):
        if family == "write":
            # Newer versions of a key come later here.
            found[decode(key[1:-8])] = record[record.index(b"v", 1) + 2 :]
    return found
