"""Test the exit code of reads from stores that cannot show that their data is complete."""

import json

import pytest

from bkctl.tidb.tablecodec import table_prefix
from tests.support.backup_schedule import at
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, made, region, write
from tests.support.fake_cluster.cluster import Cluster

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize(("voters", "code"), [((1,), 0), ((1, 2, 3), 7)])
def test_one_replica_without_a_region_map_is_a_minority(tmp_path, voters, code):
    store = made(tmp_path / "store", Log([write(b"key", 1, b"value")], 1, region(stores=voters)))
    storage = "--storage", tmp_path / "repo"
    done = bkctl("backup", "--db", store, "--region-map", "none", *storage)
    assert (done.code, done.stderr.count("warning")) == (code, bool(code)), done.stderr
    assert bkctl("scan", *storage).code == code


@pytest.mark.parametrize(("leader", "code"), [({"id": 11, "store_id": 1}, 0), ({}, 7)])
def test_one_replica_is_a_minority_if_the_map_names_no_leader(tmp_path, leader, code):
    store = made(tmp_path / "store", Log([write(b"key", 1, b"value")], 1, region()))
    peers = [{"id": 10 + each, "store_id": each} for each in (1, 2, 3)]
    only = {"id": 1, "start_key": "", "end_key": "", "peers": peers, "leader": leader}
    only["epoch"] = {"conf_ver": 1, "version": 1}
    (file := tmp_path / "map.json").write_text(json.dumps({"regions": [only]}))
    done = bkctl("backup", "--db", store, "--region-map", file, "--storage", "noop://")
    assert done.code == code, done.stderr


def test_as_new_from_a_backup_with_gaps_needs_attention(tmp_path):
    log = Log([write(b"z", 1, b"value")], 1, region(start=b"m", stores=[1]))
    options = "--storage", tmp_path / "repo", "--allow-gaps"
    assert bkctl("backup", "--db", made(tmp_path / "store", log), *options).code == 0
    with Cluster(tmp_path / "target", stores=1) as cluster:
        done = bkctl("restore", *options, "--as-new", "--pd", cluster.pd_address)
    assert (done.code, "does not cover keys" in done.stderr) == (8, True), done.stderr


@pytest.mark.parametrize(
    ("start", "minute", "options", "code"),
    [
        (table_prefix(100), 2, (), 2),
        (table_prefix(100), 2, ("--skip-damaged",), 8),
        (table_prefix(100), 2, ("--gc-safe-point", at(1)), 0),
        (table_prefix(100), 25, (), 0),
        (b"", 2, (), 0),
    ],
)
def test_an_old_end_needs_the_region_of_the_safe_point(tmp_path, start, minute, options, code):
    key = table_prefix(100) + b"_r" + bytes(8)
    log = Log([write(key, 1, b"old"), write(key, 30, b"new")], 2, region(start=start, stores=[1]))
    source = "--db", made(tmp_path / "store", log), "--start-key", key.hex()
    done = bkctl("backup", *source, "--end-ts", at(minute), *options, "--storage", "noop://")
    assert (done.code, "is on other stores" in done.stderr) == (code, code == 2), done.stderr
