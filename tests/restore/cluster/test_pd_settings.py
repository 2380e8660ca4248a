"""`restore --pd` restores the settings that take effect through PD, or prints the SQL for them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.restore.pd_settings import put_entry, statuses
from tests.support.take_backup import backup
from tests.support.tidb.ddl_jobs import job
from tests.tidb.made import meta_key, name_of, partitioned
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

GROUP_PATH = "/resource-manager/api/v1/config/group"
SSD_SQL = "ALTER PLACEMENT POLICY `ssd` CONSTRAINTS='[+disk=ssd]';"
TTL_SQL = [
    f"ALTER TABLE `test`.`expiring` {each};" for each in ("NOCACHE", "TTL_ENABLE='ON'", "CACHE")
]
MOVED_COUNTER = {meta_key(b"DB:2", b"IID:105"): b"4000"}
TABLE_SQL = [
    "ALTER TABLE `test`.`placed` PARTITION `P0` ATTRIBUTES='merge_option=deny';",
    "ALTER TABLE `test`.`placed` AFFINITY='partition';",
    "ALTER TABLE `test`.`cached` NOCACHE;",
    "ALTER TABLE `test`.`cached` AFFINITY='table';",
    "ALTER TABLE `test`.`cached` CACHE;",
    "ALTER TABLE `test`.`fl``ash` NOCACHE;",
    "ALTER TABLE `test`.`fl``ash` SET TIFLASH REPLICA 0;",
    "ALTER TABLE `test`.`fl``ash` CACHE;",
]


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return a chain with every kind of setting; its incremental backup changes some of them."""
    folder = tmp_path_factory.mktemp("settings")
    store, tidb = opened(folder / "store")
    with store:
        put_entry(tidb, b"ResourceGroups", 7, "Night", ru_per_sec=1)
        put_entry(tidb, b"ResourceGroups", 8, "dropped", ru_per_sec=1)
        put_entry(tidb, b"Policies", 1, "five", followers=4)
        put_entry(tidb, b"Policies", 2, "ssd", constraints="[+disk=ssd]")
        partition = partitioned([201, 202])
        partition["definitions"][1]["policy_ref_info"] = {"id": 2, "name": name_of("ssd")}
        five = {"id": 1, "name": name_of("five")}
        placed = tidb.create_table(
            "test",
            "placed",
            partition=partition,
            policy_ref_info=five,
            affinity={"level": "partition"},
            cache_table_status=0,
        )
        replica = {"Count": 2, "LocationLabels": ["zone"], "Available": True}
        tidb.create_table("test", "fl`ash", tiflash_replica=replica)
        ttl = {"column": name_of("v"), "interval_expr": "1", "interval_time_unit": 5}
        tidb.create_table("test", "expiring", ttl_info=ttl | {"enable": True})
        tidb.create_table("test", "paused", ttl_info=ttl | {"enable": False})
        moved = tidb.create_table("test", "moved", auto_id_cache=1)
        stayed = tidb.create_table("test", "stayed", auto_id_cache=1)
        tidb.create_table("test", "cached", affinity={"level": "table"}, cache_table_status=1)
        tidb.create_database("old")
        tidb.write_table("test", moved | {"old_schema_id": tidb.now.databases["old"]["id"]})
        tidb.count("old", "IID", moved["id"], 4000)
        tidb.count("test", "IID", stayed["id"], 4000)
        tidb.insert(201, 1, b"row")
        middle = tidb.mark()
        limit = {"exec_elapsed_time_ms": 9, "action": 3, "watch_type": 2, "watch_duration_ms": 60}
        options = {"ru_per_sec": 500, "priority": 16, "burst_limit": -1, "runaway": limit}
        put_entry(tidb, b"ResourceGroups", 7, "Night", **options, cpu_limit="")
        tidb.put(meta_key(b"ResourceGroups", b"RG:8"), None)
        query = "ALTER TABLE placed PARTITION p0 ATTRIBUTES 'merge_option=deny'"
        tidb.put(meta_key(b"DDLJobHistory", bytes(8)), job(50, placed, query))
        end = tidb.mark()
    paths = folder / "store", folder / "backups"
    with inline():
        backup(*paths, end_ts=middle, name="full")
        backup(*paths, start_ts=middle, end_ts=end, name="incremental")
    return Archive(folder / "backups", ({}, tidb.at(end).pairs))


def test_resource_groups_and_placement_rules_are_restored(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.placement.store_labels[1] = {"disk": "ssd"}
        done = restore(chain, cluster, tmp_path, "--json", "--keep-ttl")
        assert done.code == 0, done.stderr
        assert cluster.contents() == chain.contents[1] | MOVED_COUNTER
    assert statuses(done) == {
        "resource_group Night": "restored",
        "placement_policy five": "restored",
        "placement_policy ssd": "restored",
        "tiflash_replica test.fl`ash": "manual",
        "table_attributes test.placed/P0": "manual",
        "auto_increment test.moved": "restored",
        "affinity test.placed": "manual",
        "affinity test.cached": "manual",
        "ttl test.expiring": "enabled",
    }
    assert [sql for each in done.document["settings"]["items"] for sql in each["sql"]] == TABLE_SQL
    (group,) = cluster.placement.resource_groups.values()
    assert (group["name"], group["priority"]) == ("night", 16)
    assert group["r_u_settings"]["r_u"]["settings"] == {"fill_rate": 500, "burst_limit": -1}
    assert group["runaway_settings"]["watch"] == {"type": 2, "lasting_duration_ms": 60}
    groups = cluster.placement.rule_groups
    assert set(groups) == {"pd", "TiDB_DDL_101", "TiDB_DDL_202"}
    table, partition = groups["TiDB_DDL_101"], groups["TiDB_DDL_202"]
    assert (table["group_index"], partition["group_index"]) == (40, 80)
    assert [(rule["id"], rule["count"]) for rule in table["rules"] + partition["rules"]] == [
        ("table_rule_101_0", 5),
        ("partition_rule_201_0", 5),
        ("partition_rule_202_0", 5),
        ("partition_rule_202_0", 3),
    ]
    assert table["rules"][0]["start_key"] == "7480000000000000ff6500000000000000f8"


def test_a_dry_run_prints_the_sql_and_changes_nothing(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        planned = restore(chain, cluster, tmp_path, "--dry-run")
        assert planned.code == 0, planned.stderr
        assert re.findall("(?m)^  (ALTER .*;)", planned.stdout) == [SSD_SQL, *TABLE_SQL, *TTL_SQL]
        assert re.search("-- .* REPLICA 2 LOCATION LABELS 'zone';", planned.stdout)
        assert "no store matches the constraints [+disk=ssd]" in planned.stdout
        assert "resource groups would be restored: Night" in planned.stdout
        assert "schedule.affinity-schedule-limit" in planned.stdout
        assert "AFFINITY of test.placed, test.cached" in planned.stderr
        planned = restore(chain, cluster, tmp_path, "--dry-run", "--json")
        assert statuses(planned)["placement_policy five"] == "planned"
        assert not cluster.contents()
        assert not cluster.placement.resource_groups
        assert set(cluster.placement.rule_groups) == {"pd"}


def test_policies_need_sql_if_placement_rules_are_disabled(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.placement.placement_rules_enabled = False
        done = restore(chain, cluster, tmp_path)
    assert done.code == 0, done.stderr
    assert "ALTER PLACEMENT POLICY `five` FOLLOWERS=4;" in done.stdout
    assert "placement policy five, ssd" in done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("path", [GROUP_PATH, "config/placement-rule"])
def test_a_failure_of_pd_is_an_error_that_resume_repairs(
    path: str, chain: Archive, tmp_path: Path
) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.placement.failing_paths.add(path)
        failed = restore(chain, cluster, tmp_path, "--json")
        assert (failed.code, failed.document["status"]) == (1, "incomplete")
        assert "HTTP 500: etcdserver: request timed out" in failed.stderr
        assert "repeat the command with --resume" in failed.stderr
        assert cluster.contents().keys() == (chain.contents[1] | MOVED_COUNTER).keys()
        cluster.placement.failing_paths.clear()
        done = restore(chain, cluster, tmp_path, "--json", "--resume")
        assert (done.code, done.document["status"]) == (0, "ok")
        assert set(cluster.placement.resource_groups) == {"night"}
        assert "TiDB_DDL_101" in cluster.placement.rule_groups


def test_unusual_metadata_is_reported_and_stops_nothing_else(tmp_path: Path) -> None:
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.put(meta_key(b"ResourceGroups", b"RG:1"), b"\x01{}")
        put_entry(tidb, b"ResourceGroups", 2, "newer", ru_per_sec=1, runaway={"future": 1})
        tidb.create_table("test", "odd", ttl_info="unknown")
        tidb.create_table("test", "orphan", policy_ref_info={"id": 9, "name": name_of("gone")})
        end = tidb.mark()
    backup(tmp_path / "store", tmp_path / "backups", end_ts=end)
    archive = Archive(tmp_path / "backups", ({}, {}))
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        done = restore(archive, cluster, tmp_path)
        assert done.code == 8, done.stderr  # The TTL of test.odd may be on.
        for named in ("RG:1", "future", "test.odd", "test.orphan"):
            assert named in done.stderr
        assert set(cluster.placement.resource_groups) == {"newer"}
        assert cluster.contents() == tidb.at(end).pairs


def test_the_saved_file_has_all_statements(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, "--json")
    saved, ttl = Path(done.document["sql_file"]), Path(done.document["settings"]["ttl_file"])
    lines = saved.read_text().splitlines()
    assert (saved.stat().st_mode & 0o777, ttl.read_text().splitlines()) == (0o600, TTL_SQL)
    assert [each for each in lines if not each.startswith("--")] == [*TTL_SQL, *TABLE_SQL]
    assert (f"-- {SSD_SQL}" in lines, f"run the SQL in {saved}: " in done.stderr) == (True, True)
    assert "-- ALTER TABLE `test`.`fl``ash` SET TIFLASH REPLICA 2 LOCATION LABELS 'zone';" in lines
