"""Rows that go back through SQL are the same rows, in a time zone with daylight saving time."""

import subprocess

import pytest

from tests.integration.tools import bkctl, run_bkctl
from tests.support.integration.partitioning import BY_RANGE
from tests.support.integration.table_restores import back_up, cluster, restore, sql

__all__ = ["cluster", "sql"]
pytestmark = pytest.mark.cluster
# Both occurrences of 01:30 in New York, a summer and a winter evening, and odd values.
TIMES = [
    ("-04:00", "'2026-11-01 01:30:00.5'"),
    ("-05:00", "'2026-11-01 01:30:00.5'"),
    ("-04:00", "'2026-07-01 23:30:00'"),
    ("-05:00", "'2026-01-01 23:30:00'"),
    ("-04:00", "'2026-03-08 05:30:00'"),
    ("-05:00", "NULL"),
    ("-05:00", "'0000-00-00'"),
]


@pytest.fixture(autouse=True)
def _in_new_york(sql):
    sql.run("SET GLOBAL time_zone = 'America/New_York'")
    sql.run("SET sql_mode = ''")


def create_zoned(sql, key):
    sql.run(
        "CREATE TABLE t (day INT, id INT, seen TIMESTAMP NULL, at TIMESTAMP(1) NULL, e ENUM('a'), "
        f"h INT AS (HOUR(at)) STORED, d DATE AS (DATE(at)), KEY (d), {key}) {BY_RANGE}"
    )
    for n, (zone, at) in enumerate(TIMES):
        sql.run(f"SET time_zone = '{zone}'")
        for id, seen in enumerate((1793511000, 1793514600, 1700000000), 3 * n):
            sql.run(
                f"INSERT INTO t (day, id, seen, at, e) "
                f"VALUES (1, {id}, FROM_UNIXTIME({seen}), {at}, {n % 2})"
            )
    sql.run("SET time_zone = '+00:00'")


def state(sql):
    entries = sql.run("SELECT d FROM t FORCE INDEX (d) ORDER BY d")
    return sql.run("SELECT id, seen, at, h, e + 0 FROM t ORDER BY id"), entries


def put_back(cluster, repository):
    options = "--partition", "p1", "--rename", "shop.t=shop.copy", "--verify"
    document, _ = restore(cluster, repository, "t", *options)
    with cluster.sql() as other:
        for statement in document["statements"]:
            other.run(statement)
    return document


@pytest.mark.parametrize("key", ["PRIMARY KEY (day, id) CLUSTERED", "KEY (id)"])
def test_a_partition_keeps_its_times_and_its_survivors(cluster, sql, tmp_path, key):
    create_zoned(sql, key)
    before = state(sql)
    back_up(cluster, tmp_path)
    sql.run("SET time_zone = DEFAULT")
    sql.run("DELETE FROM t WHERE id != 8")
    sql.run("SET time_zone = '+00:00'")
    put_back(cluster, tmp_path)
    assert state(sql) == before


def test_a_load_and_an_undo_keep_the_times(cluster, sql, tmp_path):
    create_zoned(sql, "PRIMARY KEY (day, id)")
    before, source = state(sql), (*cluster.db_options, "--pd", cluster.pd, "--filter", "shop.t")
    bkctl("export", *source, "--format", "sql", "--to", tmp_path / "out")

    def load(*options):
        sql.run("DROP TABLE t")
        client = "mysql", "--no-defaults", "-uroot", "-h127.0.0.1", "-P", cluster.tidb.split(":")[1]
        command = "bash", tmp_path / "out/load.sh", *options, *client
        return subprocess.run(command, capture_output=True, text=True, check=False)

    assert "other values in a stored generated column" in load("--time-zone", "+08:00").stderr
    done = load()  # An export from stores has no samples of the zone of the index on `d`.
    assert (done.returncode, state(sql)) == (8, before), done.stderr
    assert "confirm that with load.sh --time-zone" in done.stderr
    start = sql.tso()
    sql.run("SET time_zone = DEFAULT")
    sql.run("DELETE FROM t")
    sql.run("SET time_zone = '+00:00'")
    times = "--start-ts", start, "--end-ts", sql.tso()
    run_bkctl("undo", "--pd", cluster.pd, "--tidb", cluster.tidb, *times, *source[-2:], "--apply")
    assert state(sql) == before


def test_columns_are_matched_by_id(cluster, sql, tmp_path):
    columns = "day INT, id INT, a INT, b INT, c INT, d INT, PRIMARY KEY (day, id) CLUSTERED"
    sql.run(f"CREATE TABLE t ({columns}) {BY_RANGE}")
    sql.insert("t", [(n % 2, n, 1, 2, 3, 4) for n in range(300)])
    back_up(cluster, tmp_path)
    for change in (
        "DROP PARTITION p1",
        "RENAME COLUMN a TO x",
        "RENAME COLUMN b TO a",
        "DROP c",
        "ADD c INT",
        "ADD e INT DEFAULT 7",
        "ALTER e SET DEFAULT 8",
        "ADD f TIMESTAMP DEFAULT CURRENT_TIMESTAMP",
    ):
        sql.run(f"ALTER TABLE t {change}")
    assert ".`id` LIMIT" in put_back(cluster, tmp_path)["statements"][-1]
    assert sql.number("SELECT COUNT(*) FROM t GROUP BY x, a, c, d, e, f") == 300


def test_a_whole_restore_names_what_it_leaves_out(cluster, sql, tmp_path):
    sql.run("CREATE DATABASE staging")
    sql.run("CREATE PLACEMENT POLICY far FOLLOWERS=2")
    sql.run("CREATE TABLE t (id INT, KEY k (id))")
    sql.run("CREATE GLOBAL BINDING FOR SELECT id FROM t USING SELECT id FROM t USE INDEX (k)")
    sql.run("ALTER TABLE t ATTRIBUTES 'merge_option=deny'")
    sql.run("ALTER TABLE t CACHE")
    back_up(cluster, tmp_path)
    sql.run("ALTER TABLE t NOCACHE")
    options = "--filter", "staging.*", "--rename", "staging=made", "--rename", "shop=other"
    document, said = restore(cluster, tmp_path, "*", *options)
    assert document["notes"][0].endswith(
        "SQL bindings (1 in mysql.bind_info); placement policies far; attributes of other.t; "
        "CACHE of other.t"
    )
    assert (sql.run("SHOW TABLES FROM made"), "spelling" in said) == ([], False)
