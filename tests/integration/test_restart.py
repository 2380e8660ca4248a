"""The commands that the doctor prints start a real cluster again, without a restore."""

import json
import os
import shutil
import subprocess

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import run_bkctl

pytestmark = pytest.mark.cluster

ROWS = [(number, f"row {number}") for number in range(500)]


def fill(cluster: Cluster) -> None:
    cluster.start()
    with cluster.sql() as sql:
        sql.run("CREATE DATABASE shop")
        sql.run("CREATE TABLE shop.t (id INT PRIMARY KEY, name VARCHAR(20), KEY (name))")
        sql.run("SPLIT TABLE shop.t BY (100), (200)")
        sql.insert("shop.t", ROWS)


def assert_has_rows(cluster: Cluster) -> None:
    with cluster.sql() as sql:
        found = sql.run("SELECT id, name FROM shop.t ORDER BY id")
        assert [(int(number), name.decode()) for number, name in found] == ROWS
        sql.run("ADMIN CHECK TABLE shop.t")


def doctor(cluster: Cluster, exit_code: int):
    return json.loads(
        run_bkctl("doctor", *cluster.db_options, "--json", exit_code=exit_code).stdout
    )


def run_printed(cluster: Cluster, command: str) -> str:
    program = cluster.release.program(command.split()[0])
    path = f"{program.parent}{os.pathsep}{os.environ['PATH']}"
    return subprocess.check_output(command, shell=True, text=True, env=os.environ | {"PATH": path})


def ids_in_use(cluster: Cluster) -> set[int]:
    regions = cluster.ask_pd("regions")["regions"]
    return {each["id"] for region in regions for each in (region, *region["peers"])}


def test_pd_recover_brings_the_cluster_back(release, tmp_path):
    release.program("pd-recover")
    with Cluster(tmp_path, release, Settings()) as cluster:
        fill(cluster)
        cluster_id, old_ids = cluster.ask_pd("cluster")["id"], ids_in_use(cluster)
        cluster.kill()
        shutil.rmtree(tmp_path / "pd")

        recovery = doctor(cluster, 0)["pd_recover"]
        assert recovery["cluster_id"] == cluster_id
        assert recovery["highest_id"] >= max(old_ids)
        cluster.start_pd()
        assert "success" in run_printed(cluster, recovery["command"])
        cluster.kill()
        cluster.start()

        assert_has_rows(cluster)
        with cluster.sql() as sql:
            assert sql.tso() > recovery["newest_commit_ts"]
            assert sql.number("SPLIT TABLE shop.t BY (300), (400)") == 2
            sql.run("INSERT INTO shop.t VALUES (1000, 'new')")
        cluster.wait_for(
            "the new Regions and their peers",
            lambda: sum(each > recovery["alloc_id"] for each in ids_in_use(cluster)) >= 4,
        )


def test_a_cluster_replaces_the_store_that_the_doctor_says_to_remove(release, tmp_path):
    release.program("pd-ctl")
    with Cluster(tmp_path, release, Settings(stores=3)) as cluster:
        fill(cluster)
        cluster.kill()
        for manifest in cluster.stores[1].glob("db/MANIFEST-*"):
            manifest.write_bytes(b"")

        removal = doctor(cluster, 5)["remove_store"]
        assert (removal["path"], removal["needs_new_store"]) == (str(cluster.stores[1]), True)
        cluster.replace_store("tikv2", "tikv4")
        cluster.start(replicated=False)  # The damaged store's replicas stay until its removal.
        assert "Success" in run_printed(cluster, removal["command"])
        cluster.wait_for(
            "the store's removal",
            lambda: (
                cluster.ask_pd(f"store/{removal['store_id']}")["store"]["state_name"] == "Tombstone"
            ),
        )
        assert_has_rows(cluster)
