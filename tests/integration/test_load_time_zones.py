"""A load reproduces the generated values of sessions outside the server's time zone."""

import shutil
import subprocess

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl
from tests.support.integration.table_restores import back_up

pytestmark = pytest.mark.cluster

DAY = "day DATE AS (DATE(at))"
TABLES = {
    "by_expression": ("+00:00", "(id INT PRIMARY KEY, at TIMESTAMP(3), KEY k ((LOWER(at))))"),
    "own_zone": ("+08:00", f"(id INT, at TIMESTAMP, {DAY}, KEY k (day))"),
    "by_text": (
        "-03:30",
        f"(id VARCHAR(9) PRIMARY KEY CLUSTERED, at TIMESTAMP, {DAY}, UNIQUE KEY k (day, id))",
    ),
    "parted": (
        "+00:00",
        f"(id INT, at TIMESTAMP, {DAY}, KEY k (day)) PARTITION BY HASH (id) PARTITIONS 7",
    ),
    "kept": ("+05:45", f"(id INT, at TIMESTAMP, {DAY} STORED, KEY k (day))"),
}


def entries(sql):
    """Check each table in its writer's zone, and return the rows that its index has for a day."""
    found = {}
    for name, (zone, _) in TABLES.items():
        sql.run(f"SET time_zone = '{zone}'")
        day = "LOWER(at)" if name == "by_expression" else "day"
        where = f"WHERE {day} >= '2026-03-02' AND {day} < '2026-03-03' ORDER BY id"
        found[name] = sql.run(f"SELECT id FROM shop.{name} FORCE INDEX (k) {where}")
        assert found[name] == sql.run(f"SELECT id FROM shop.{name} USE INDEX () {where}")
        assert found[name]
    return found


def test_indexes_on_the_day_have_all_rows_after_a_load(release, tmp_path):
    client = shutil.which("mysql") or shutil.which("mariadb") or pytest.skip("no MySQL client")
    with Cluster(tmp_path / "cluster", release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET GLOBAL time_zone = '+08:00'")
            sql.run("CREATE DATABASE shop")
            rows = ", ".join(f"({n}, FROM_UNIXTIME({1_772_300_000 + 311 * n}))" for n in range(800))
            for name, (zone, definition) in TABLES.items():
                sql.run(f"SET time_zone = '{zone}'")
                sql.run(f"CREATE TABLE shop.{name} {definition}")
                sql.run(f"INSERT INTO shop.{name} (id, at) VALUES {rows}")
            original, storage = entries(sql), tmp_path / "backups"
            back_up(cluster, storage, "--filter", "shop.*")
            bkctl("export", "--storage", storage, "--format", "sql", "--to", tmp_path / "out")
            sql.run("DROP DATABASE shop")
            host, port = cluster.tidb.split(":")
            login = "--no-defaults", "-h", host, "-P", port, "-u", "root"
            command = ["bash", tmp_path / "out/load.sh", client, *login]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            assert done.stdout.count("which reproduces all") == len(TABLES), done.stdout
            assert entries(sql) == original
