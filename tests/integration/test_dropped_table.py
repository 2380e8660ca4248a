"""A dropped table comes back with its newest rows, in a cluster with ordinary troubles."""

import re

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br, run_bkctl

pytestmark = pytest.mark.cluster

ROWS = 3000
# The store stands still for longer than a request waits, from the first job of the load.
_FREEZE = """
import os, signal, threading
from bkctl.clients.release import INGEST_RACE
from bkctl.restore.tidb import run
if {in_transactions}:
    type(INGEST_RACE).version_among = lambda *_: "8.5.7"
load = run.load_remaining
def freeze_and_load(*given):
    os.kill({pid}, signal.SIGSTOP)
    threading.Timer(25, os.kill, ({pid}, signal.SIGCONT)).start()
    print("frozen", flush=True)
    return load(*given)
run.load_remaining = freeze_and_load
"""


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("dropped"), release, Settings()) as cluster:
        cluster.start()
        yield cluster


def create(cluster, sql, database):
    """Create and back up a table, and return the start of a command that restores it."""
    sql.run(f"CREATE DATABASE {database}")
    sql.run(f"CREATE TABLE {database}.orders (id INT PRIMARY KEY, k INT UNIQUE, v TEXT)")
    sql.insert(f"{database}.orders", [(n, n, "x" * (n % 400)) for n in range(ROWS)])
    common = "--pd", cluster.pd, "--storage", cluster.home / database
    bkctl("backup", *cluster.db_options, *common, "--priority", "normal")
    return "restore", *common, "--tidb", cluster.tidb, "--filter", f"{database}.orders"


@pytest.mark.parametrize("in_transactions", [False, True])
def test_a_stall_does_not_end_the_load(cluster, in_transactions):
    database = f"stalled_{in_transactions:d}"
    with cluster.sql() as sql:
        restore = create(cluster, sql, database)
        truth = sql.truth(database=database)
        sql.run(f"DROP TABLE {database}.orders")
        patch = _FREEZE.format(pid=cluster.pid("tikv1"), in_transactions=in_transactions)
        assert "frozen" in run_bkctl(*restore, patch=patch).stdout
        sql.assert_restored(truth, database)


def test_a_query_limit_does_not_fail_the_table(cluster):
    with cluster.sql() as sql:
        restore = create(cluster, sql, "limited")
        truth = sql.truth(database="limited")
        sql.run("DROP TABLE limited.orders")
        limit = "QUERY_LIMIT = (PROCESSED_KEYS = 1000, ACTION = KILL)"
        sql.run(f"CREATE RESOURCE GROUP limited RU_PER_SEC = 100000 {limit}")
        sql.run("CREATE USER limited RESOURCE GROUP limited")
        sql.run("GRANT ALL ON *.* TO limited")
        run_bkctl(*restore, "--tidb-user", "limited")
        sql.assert_restored(truth, "limited")


def test_the_rows_from_just_before_the_drop_come_back(cluster):
    log = cluster.home / "log"
    br(cluster, "log", "start", "--task-name", "pitr", "-s", f"local://{log}")
    with cluster.sql() as sql:
        restore = create(cluster, sql, "shop")
        sql.run("UPDATE shop.orders SET k = -k WHERE id < 50")
        sql.run("INSERT INTO shop.orders VALUES (%s, %s, 'the last order')", ROWS, ROWS)
        truth = sql.truth()
        sql.run("DROP TABLE shop.orders")
        done = run_bkctl(*restore, "--before-drop", "--log", log)
        sql.assert_restored(truth)
        *_, printed = re.findall(r"run: (FLASHBACK .*?);", done.stderr)
        sql.run(printed)
        sql.run("DROP TABLE shop.orders")
        sql.run("RENAME TABLE shop.orders_flashback TO shop.orders")
        sql.assert_restored(truth)
