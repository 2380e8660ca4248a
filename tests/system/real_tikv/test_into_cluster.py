"""Tests that backups of real stores, restored into a running cluster, match the original data."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.make_store import row_key
from tests.maintain.merge.chains import END, generated_chain
from tests.restore.into_cluster import Archive, restore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.reading import checksum
from tests.support.generated_stores import generated_stores
from tests.support.oracles import read_oracle
from tests.support.real_stores import raw_pairs, truth
from tests.support.soak import some
from tests.system.real_tikv.conftest import Unpacked

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

MIDDLE = 440000000000500000


def test_a_restored_real_store_matches_tikvs_totals(unpacked: Unpacked, tmp_path: Path) -> None:
    window = next(window for window in truth("txn-titan")["windows"] if window["name"] == "full2")
    _backup(unpacked("txn-titan")[0], tmp_path, "--end-ts", window["end_ts"])
    with Cluster(tmp_path, bounds=[row_key(100, 450), row_key(101, 50)]) as cluster:
        _restored(cluster, tmp_path)
        total, count, size = checksum(iter(cluster.contents().items()))
    expected = (window["total_kvs"], window["total_bytes"], window["crc64xor"])
    assert (count, size, f"{total:016x}") == expected


def test_a_tidb_chain_is_verified_and_restored_to_pd(unpacked: Unpacked, tmp_path: Path) -> None:
    first, second = truth("tidb85")["checkpoints"]
    _backup(unpacked("tidb85")[0], tmp_path, "--end-ts", first)
    _backup(unpacked("tidb85")[0], tmp_path, "--end-ts", second, "--incremental")
    with Cluster(tmp_path, stores=1, version="8.5.7") as cluster:
        _restored(cluster, tmp_path)
    assert len(cluster.placement.resource_groups) == 1
    assert sum(name.startswith("TiDB_DDL_") for name in cluster.placement.rule_groups) == 1


@pytest.mark.parametrize(("name", "api_version"), [("rawkv-v1ttl", 1), ("rawkv-v2", 2)])
def test_rawkv_data_is_restored(
    name: str, api_version: int, unpacked: Unpacked, tmp_path: Path
) -> None:
    _backup(unpacked(name)[0], tmp_path, "--raw")
    with Cluster(tmp_path, is_raw=True, api_version=api_version) as cluster:
        _restored(cluster, tmp_path)
        assert cluster.raw_contents() == raw_pairs(name)


@pytest.mark.parametrize("name", some(soak=("mvcc-long",)))
def test_a_chain_is_restored_as_of_its_end(name: str, tmp_path: Path) -> None:
    generated_chain(name, tmp_path / "backups", cuts=(0, MIDDLE, END))
    lines = read_oracle(generated_stores() / f"{name}.oracle")
    line = next(line for line in lines if (line.start_ts, line.end_ts) == (0, END))
    with Cluster(tmp_path) as cluster:
        _restored(cluster, tmp_path)
        found = checksum(iter(cluster.contents(END).items()))
    assert found == (line.crc64xor, line.kvs, line.bytes)


def _backup(store: Path, folder: Path, *options: object) -> None:
    command = ["backup", "--db", store, "--region-map", "store", "--storage", folder / "backups"]
    taken = bkctl(*command, "--progress", "none", *options)
    assert taken.code == 0, taken.stderr


def _restored(cluster: Cluster, folder: Path) -> None:
    archive = Archive(folder / "backups", ({}, {}))
    done = restore(archive, cluster, folder, "--region-size", "1MiB", "--verify")
    assert done.code == 0, done.stderr
    assert "matching the backup" in done.stdout
