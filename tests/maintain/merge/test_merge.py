"""Tests that a merged backup has the same records as a full backup at the same timestamp."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from bkctl.maintain.merge import plan as merge_plan
from bkctl.regions.region_map import RegionMap
from bkctl.repository.catalog.listing import read_catalog
from bkctl.sst.write.writer import Compression
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import (
    END,
    WEEK,
    merged,
    records_of,
    report_of,
    sums,
    take_chain,
)
from tests.regions.maps import txn_region
from tests.support.backup_model import History
from tests.support.generated_stores import generated_stores
from tests.support.handmade_backups import check_all
from tests.support.oracles import read_oracle
from tests.support.restore.directories import assert_as_of, fingerprint, restored
from tests.support.soak import rounds, some
from tests.support.take_backup import backup, files_of

pytestmark = pytest.mark.thorough

Week = Callable[..., list[str]]


def merged_in_order(repository: Path) -> tuple[str, ...]:
    with open_storage(parse_storage(str(repository))) as storage:
        return tuple(backup.name for backup in read_catalog(storage).resolve())


@pytest.mark.parametrize(
    ("name", "jobs"),
    some(("mvcc-long", 2), soak=(("mvcc-long", 1), ("mvcc-short", 1), ("mvcc-short", 2))),
)
def test_a_merged_week_equals_a_full_backup_at_its_end(
    name: str, jobs: int, tmp_path: Path, week: Week
) -> None:
    names = week(name)
    before = fingerprint(tmp_path / "repo")
    report = report_of(merged(tmp_path / "repo", name="m", jobs=jobs))
    stores = generated_stores()
    line = read_oracle(stores / f"{name}.oracle")[3]
    assert sums(report) == (line.kvs, line.bytes, line.crc64xor)
    full = backup(stores / name, tmp_path / "full", end_ts=END, name="f")
    assert sums(report) == sums(full)
    assert (report.mode, report.start_ts, report.end_ts) == ("txn", 0, END)
    assert (report.store_id, report.cluster_id) == (full.store_id, full.cluster_id)
    assert report.merged_from == tuple(names)
    assert records_of(tmp_path / "repo", "m") == records_of(tmp_path / "full", "f")
    # Regions that stayed keep their files, range by range.
    ranges = {
        (file.cf, file.start_key, file.end_key, file.total_kvs, file.crc64xor)
        for file in files_of(tmp_path / "full", "f")
    }
    assert ranges == {
        (file.cf, file.start_key, file.end_key, file.total_kvs, file.crc64xor)
        for file in files_of(tmp_path / "repo", "m")
    }
    assert check_all(tmp_path / "repo", "m") == []
    after = fingerprint(tmp_path / "repo")
    assert {path: after[path] for path in before} == before
    assert {each.name for each in (tmp_path / "repo").rglob(".bkctl*")} <= {".bkctl-cache"}


@pytest.mark.parametrize("name", some("mvcc-long", soak=("mvcc-short",)))
def test_the_merged_backup_is_used_for_restores_and_as_a_base(
    name: str, tmp_path: Path, week: Week
) -> None:
    repository = tmp_path / "repo"
    week(name, 3)
    report_of(merged(repository, name="m"))
    assert merged_in_order(repository) == ("m",)
    stores = generated_stores()
    backup(stores / name, repository, start_ts=WEEK[-2], end_ts=END, name="next")
    assert merged_in_order(repository) == ("m", "next")
    restored(repository, tmp_path / "db")
    assert_as_of(name, tmp_path / "db", END)
    # And it can be merged again.
    line = read_oracle(stores / f"{name}.oracle")[3]
    assert sums(report_of(merged(repository))) == (line.kvs, line.bytes, line.crc64xor)


def test_an_older_chain_is_merged_by_its_last_backups_name(tmp_path: Path, week: Week) -> None:
    repository = tmp_path / "repo"
    names = week("mvcc-long")
    report = report_of(merged(repository, chain=names[2], name="m"))
    full = backup(generated_stores() / "mvcc-long", tmp_path / "f", end_ts=WEEK[-2], name="f")
    assert sums(report) == sums(full)
    assert report.end_ts == WEEK[-2]
    assert report.merged_from == tuple(names[:3])


def test_sst_file_options_are_applied(tmp_path: Path, week: Week) -> None:
    week("mvcc-long", 2)
    report = report_of(
        merged(tmp_path / "repo", name="m", compression=Compression("lz4"), sst_max_size=50_000)
    )
    assert report.codec == "lz4"
    assert report.ranges.total == 8
    assert report.files > 2 * 8
    assert check_all(tmp_path / "repo", "m") == []


def history_of(rng: random.Random, keys: list[bytes], moments: list[int]) -> History:
    """Return random puts, deletes and rollbacks of `keys` before each timestamp in `moments`."""
    history = History()
    for since, until in zip([0, *moments], moments, strict=False):
        for key in rng.sample(keys, len(keys) // 3):
            start_ts = since + 1 + rng.randrange((until - since) // 2 - 1)
            action = rng.randrange(6)
            if action == 0:
                history.must_rollback(key, start_ts, protected=True)
                continue
            if action == 1:
                history.must_prewrite_delete(key, key, start_ts)
            else:
                value = rng.randbytes(rng.choice([0, 3, 255, 256, 2000]))
                history.must_prewrite_put(key, value, key, start_ts)
            commit_ts = start_ts + (until - since) // 2
            history.must_commit(key, start_ts, commit_ts)
            if action == 2:
                history.must_rollback(key, commit_ts, protected=True)
    return history


@pytest.mark.parametrize(
    ("range_size", "seed"), some((1, 1), (64 << 20, 2), soak=((1, 2), (64 << 20, 1)))
)
def test_regions_may_split_merge_and_be_empty_between_backups(
    seed: int, range_size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merge_plan.plan_ranges, "__defaults__", (range_size,))
    rng = random.Random(seed)
    keys = sorted({rng.randbytes(rng.randrange(1, 12)) for _ in range(200)})
    moments = [1000 * (number + 1) for number in range(rounds(3, soak=5))]
    history = history_of(rng, keys, moments)
    store = tmp_path / "store"
    with TikvStore(store) as tikv:
        history.replay(tikv)
    repository = tmp_path / "repo"
    for number, (since, until) in enumerate(zip([0, *moments], moments, strict=False)):
        bounds = [b"", *sorted({rng.randbytes(2) for _ in range(rng.randrange(12))}), b""]
        regions = [
            txn_region(n + 10 * number, first, end, version=number + 1)
            for n, (first, end) in enumerate(itertools.pairwise(bounds))
        ]
        report = backup(
            store,
            repository,
            load_regions=lambda source, regions=regions: (RegionMap.build(regions), []),
            start_ts=since,
            end_ts=until,
            name=f"b{number}",
            sst_max_size=8000,
        )
        assert report.status == "ok"
    report = report_of(merged(repository, name="m"))
    full = backup(store, tmp_path / "full", end_ts=moments[-1], name="f", store_id=1)
    expected = history.expected(0, moments[-1])
    assert sums(report) == sums(full) == (expected.kvs, expected.bytes, expected.crc64xor)
    assert records_of(repository, "m") == records_of(tmp_path / "full", "f")
    assert check_all(repository, "m") == []


def test_a_merge_keeps_the_key_range_limit_of_its_chain(tmp_path: Path) -> None:
    store, repository = tmp_path / "store", tmp_path / "repo"
    with TikvStore(store) as tikv:
        for number, key in enumerate([b"a", b"m", b"z", b"m"]):
            tikv.must_prewrite_put(key, b"v%d" % number, key, number * 100 + 10)
            tikv.must_commit(key, number * 100 + 10, number * 100 + 20)
    window = {"start_key": b"b", "end_key": b"p"}
    take_chain(store, repository, cuts=[0, 200, 500], **window)
    report = report_of(merged(repository, name="m"))
    assert report.total_kvs == 1
    backup(store, repository, start_ts=500, end_ts=600, name="next", **window)
    assert merged_in_order(repository) == ("m", "next")
    # A backup of all keys does not build on one of some.
    backup(store, repository, start_ts=500, end_ts=700, name="other")
    with open_storage(parse_storage(str(repository))) as storage:
        assert read_catalog(storage).chains.is_orphan(read_catalog(storage).chains.look_up("other"))
