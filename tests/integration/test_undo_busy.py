"""An undo gives way to the locks of other clients, and holds back or outlives a real GC."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import advance_safe_point, collect_garbage
from tests.integration.tools import bkctl, run_bkctl

pytestmark = pytest.mark.cluster

CHILDREN = [(n, n % 3, "x" * 10 * n) for n in range(60)]


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    if release.version < (6, 6):
        pytest.skip("this version does not enforce foreign keys")
    settings = Settings(tikv="rocksdb.writecf.disable-auto-compactions = true")
    with Cluster(tmp_path_factory.mktemp("busy"), release, settings) as own:
        workload.prepare(own)
        yield own


def delete_children(sql, database):
    """Create and use a database, empty its table `child`, and return the ID and the rows."""
    sql.run(f"CREATE DATABASE {database}")
    sql.run(f"USE {database}")
    sql.run("CREATE TABLE parent (id INT PRIMARY KEY, n INT)")
    sql.run(
        "CREATE TABLE child (id INT PRIMARY KEY, p INT, note TEXT,"
        " FOREIGN KEY (p) REFERENCES parent (id))"
    )
    sql.insert("parent", [(n, 0) for n in range(3)])
    sql.insert("child", CHILDREN)
    rows = children(sql)
    sql.run("DELETE FROM child")
    return json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"], rows


def children(sql):
    return sql.run("SELECT * FROM child ORDER BY id")


def holds(cluster):
    listed = cluster.ask_pd("gc/safepoint")["service_gc_safe_points"] or ()
    return {one["service_id"]: one["safe_point"] for one in listed if "bkctl" in one["service_id"]}


@pytest.mark.parametrize("options", [(), ("--all-or-nothing",)])
@pytest.mark.parametrize("table", ["parent", "child"])
def test_client_that_the_undo_waits_for_gets_all_other_locks(cluster, table, options):
    with ThreadPoolExecutor() as pool, cluster.sql() as sql, cluster.sql() as observer:
        txn, rows = delete_children(sql, f"locked_{table}_{len(options)}")
        sql.run("BEGIN PESSIMISTIC")
        sql.run(f"SELECT * FROM {table} WHERE id = 2 FOR UPDATE")
        undo = "undo", "--pd", cluster.pd, "--txn", txn, "--tidb", cluster.tidb, "--apply"
        done = pool.submit(run_bkctl, *undo, *options)
        holder = f"current_holding_trx_id = {sql.number('SELECT @@tidb_current_ts')}"
        waits = f"SELECT 1 FROM information_schema.data_lock_waits WHERE {holder}"
        cluster.wait_for("the undo's wait", lambda: done.done() or observer.run(waits))
        assert not done.done(), done.result().stderr
        sql.run("UPDATE parent SET n = n + 1")
        sql.run(f"SELECT * FROM child WHERE id IN {tuple(range(len(rows)))} FOR UPDATE")
        sql.run("COMMIT")
        done.result()
        assert children(sql) == rows
        assert sql.run("SELECT * FROM information_schema.deadlocks") == []
        sql.run("ADMIN CHECK TABLE child")


def test_review_holds_gc_until_it_is_applied(cluster):
    with cluster.sql() as sql:
        txn, rows = delete_children(sql, "held")
        undo = "undo", "--pd", cluster.pd, "--txn", txn
        (hold,) = bkctl(*undo)["gc_holds"]
        assert holds(cluster) == {hold["service"]: txn - 1}
        assert advance_safe_point(cluster, obeys_holds=True) == txn - 1
        run_bkctl(*undo, "--tidb", cluster.tidb, "--apply")
        assert (children(sql), holds(cluster)) == (rows, {})


def test_rows_remain_in_the_stores_until_a_compaction(cluster):
    with cluster.sql() as sql:
        txn, rows = delete_children(sql, "passed")
        advance_safe_point(cluster)
        stores = *cluster.db_options, "--priority", "normal"
        undo = "undo", *stores, "--pd", cluster.pd, "--txn", txn
        refused = run_bkctl(*undo, "--tidb", cluster.tidb, "--apply", exit_code=2)
        assert ("tidb_gc_enable" in refused.stderr, children(sql)) == (True, [])
        lines = run_bkctl(*undo, exit_code=8).stdout.splitlines()
        for line in lines:
            if line.startswith("-- uncertain: "):
                sql.run(line.removeprefix("-- uncertain: "))
        assert children(sql) == rows
    collect_garbage(cluster)
    assert "no such transaction remains" in run_bkctl(*undo, exit_code=2).stderr
