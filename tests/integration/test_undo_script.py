"""The printed SQL is safe to run by hand, and an undo recognizes the writes of an earlier one."""

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.support.console import bkctl
from tests.support.integration.sql_scripts import commit, run_file

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("script"), release, Settings()) as own:
        own.start()
        yield own


@pytest.fixture
def sql(cluster):
    with cluster.sql() as session:
        session.run("CREATE DATABASE script")
        session.run("USE script")
        session.run("CREATE TABLE t (id INT, u INT UNIQUE, v INT, PRIMARY KEY (id) CLUSTERED)")
        session.run("INSERT INTO t VALUES (1, 1, 10), (2, 2, 20), (3, 3, 30)")
        yield session
        session.run("DROP DATABASE script")


def rows(sql):
    return [tuple(map(int, row)) for row in sql.run("SELECT * FROM t ORDER BY id")]


def undo(cluster, txn, *options):
    return bkctl("undo", "--pd", cluster.pd, "--filter", "script.*", "--txn", txn, *options)


@pytest.mark.parametrize("options", [(), ("--force",)])
@pytest.mark.parametrize(
    "race", ["INSERT INTO t VALUES (1, 7, 70)", "UPDATE t SET v = 0 WHERE id = 9"]
)
def test_file_reverts_dependent_rows_together_or_not_at_all(cluster, sql, race, options):
    printed = undo(cluster, commit(sql, "REPLACE INTO t VALUES (9, 1, 90)"))
    assert printed.code == 0, printed.stderr
    sql.run(race)
    damaged, done = rows(sql), run_file(cluster, printed.stdout, *options)
    assert (rows(sql), "ERROR" in done.stderr) == (damaged, True)
    assert done.returncode or options


def test_undos_in_reverse_order_recognize_each_other(cluster, sql):
    original = rows(sql)
    changes = ("v = v + 1", "id = id + 1 ORDER BY id DESC", "v = v + 1")
    first, second, third = (commit(sql, f"UPDATE t SET {each}") for each in changes)
    apply = ("--tidb", cluster.tidb, "--apply")
    assert undo(cluster, third, *apply).code == 0
    done = run_file(cluster, undo(cluster, second).stdout)
    assert (done.returncode, done.stderr) == (0, "")
    assert (undo(cluster, first, *apply, "--all-or-nothing").code, rows(sql)) == (0, original)
    assert [undo(cluster, each, *apply).code for each in (first, second)] == [0, 0]
    assert rows(sql) == original


@pytest.mark.parametrize("is_file", [False, True])
def test_foreign_keys_are_kept(cluster, sql, is_file):
    if cluster.release.version < (6, 6):
        pytest.skip("this version does not enforce foreign keys")
    sql.run("CREATE TABLE c (p INT, FOREIGN KEY (p) REFERENCES t (id) ON DELETE CASCADE)")
    sql.run("INSERT INTO c VALUES (1), (2)")
    apply = ("--tidb", cluster.tidb, "--apply")
    cascade = commit(sql, "DELETE FROM t WHERE id = 1")
    assert bkctl("undo", "--pd", cluster.pd, "--filter", "script.c", "--txn", cascade).code == 8
    for txn in (cascade, commit(sql, "INSERT INTO t VALUES (5, 5, 50)")):
        if is_file:
            assert run_file(cluster, undo(cluster, txn).stdout).returncode == 0
        else:
            assert undo(cluster, txn, *apply).code == 0
    assert (len(rows(sql)), sql.number("SELECT COUNT(*) FROM c")) == (3, 2)
    accidents = "INSERT INTO t VALUES (4, 4, 40)", "DELETE FROM c WHERE p = 2"
    files = [undo(cluster, commit(sql, each)).stdout for each in accidents]
    sql.run("INSERT INTO c VALUES (4)")
    sql.run("DELETE FROM t WHERE id = 2")
    assert [run_file(cluster, each).returncode for each in files] == [1, 1]
    assert sql.run("SELECT p FROM c JOIN t ON p = id ORDER BY p") == [(b"1",), (b"4",)]
    assert sql.number("SELECT COUNT(*) FROM c") == 2


def test_time_range_with_an_exchanged_partition_is_not_reverted(cluster, sql):
    sql.run("CREATE TABLE parts (n INT) PARTITION BY HASH (n) PARTITIONS 2")
    sql.run("CREATE TABLE other (n INT)")
    start = sql.tso()
    sql.run("ALTER TABLE parts EXCHANGE PARTITION p0 WITH TABLE other")
    window = "--start-ts", start, "--end-ts", sql.tso()
    done = bkctl("undo", "--pd", cluster.pd, "--filter", "script.*", *window)
    assert (done.code, "exchanged" in done.stderr) == (8, True)


def test_user_without_access_to_system_tables_can_run_the_file(cluster, sql):
    original = rows(sql)
    sql.run("CREATE USER IF NOT EXISTS script")
    sql.run("GRANT SELECT, INSERT, UPDATE, DELETE ON script.* TO script")
    txn = commit(sql, "UPDATE t SET v = 0")
    done = run_file(cluster, undo(cluster, txn).stdout, user="script")
    assert (done.returncode, done.stderr, rows(sql)) == (0, "", original)
    assert undo(cluster, txn).code == 8
