"""Runs the large-cluster simulation at a small scale, and checks its results against bkctl."""

import json
from pathlib import Path

import pytest

from bkctl.regions import pd
from bkctl.regions.region_map import RegionMap
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.url import open_storage, parse_storage
from tests.system.scale import restore, simulate


def test_a_simulated_region_map_is_complete_and_its_leaders_are_balanced(tmp_path: Path) -> None:
    path = tmp_path / "map.json"
    simulate.write_map(path, 300, 3)
    region_map = RegionMap.build(pd.load(path))
    assert region_map.problems().gaps == ()
    led = [region.leader.store_id for region in region_map.regions if region.leader]
    assert [led.count(store) for store in (1, 2, 3)] == [100, 100, 100]


def test_simulated_backup_metadata_can_be_read(tmp_path: Path) -> None:
    path, repository = tmp_path / "map.json", tmp_path / "repository"
    simulate.write_map(path, 300, 3)
    simulate.describe_backup(path, 1, repository)
    (folder,) = repository.iterdir()
    with open_storage(parse_storage(str(repository))) as storage:
        backup_dir = BackupDir(storage, folder.name)
        assert len(backup_dir.read_meta().files) == 100
        report = backup_dir.read_report()
    assert report is not None
    assert len(report.uncovered) == 200
    assert json.loads((folder / "report.json").read_bytes())["ranges"]["total"] == 100


@pytest.mark.thorough
def test_messages_are_counted_both_ways(tmp_path: Path) -> None:
    wire, report = simulate.count_messages(tmp_path, 40, 1)
    assert report.status == "ok"
    # Ranges go in batches; each is told when it begins, and small ones together when they end.
    assert 5 <= wire.sent < 40
    assert wire.received > 40
    assert wire.sent_bytes > 0
    assert wire.received_bytes > 0


def test_a_restore_runs_its_jobs_on_all_hosts_and_next_to_their_replicas(tmp_path: Path) -> None:
    path, repository = tmp_path / "map.json", tmp_path / "repository"
    simulate.write_map(path, 1500, 10)
    simulate.describe_backup(path, 0, repository)
    found = restore.run(repository, 10, 1500)
    assert found.loaded == found.dask.jobs.total() == 1500
    assert found.scattered <= 640
    assert found.dask.near > 0.95 * 1500
    assert min(found.dask.jobs[store] for store in range(1, 11)) > 100
