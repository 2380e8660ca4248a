"""Reading only the changed parts of a real cluster gives what a whole scan gives."""

import contextlib
import http.client
import json
import random
import threading
from itertools import takewhile

import pytest

from bkctl.history.changes import expect_rows, select_tables
from bkctl.history.schemas import physical_tables
from bkctl.history.sources.cluster import cluster_history
from bkctl.tidb.tablecodec import TablePart
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import compact
from tests.integration.tools import bkctl
from tests.support.history.cluster_writes import written

pytestmark = pytest.mark.cluster

ROWS, ROUNDS = 20_000, 5


@contextlib.contextmanager
def moving(cluster):
    """Split and merge Regions, move their leaders and write rows, until the block ends."""
    ended, rng = threading.Event(), random.Random(1)

    def order(**operator):
        with contextlib.closing(http.client.HTTPConnection(cluster.pd, timeout=60)) as pd:
            pd.request("POST", "/pd/api/v1/operators", json.dumps(operator))
            pd.getresponse().read()

    def move():
        with cluster.sql() as sql:
            while not ended.wait(0.1):
                sql.run("UPDATE shop.numbers SET n = n + 1 WHERE id = %s", rng.randrange(ROWS))
                shown = sql.run("SHOW TABLE shop.numbers REGIONS")
                ids, at = [int(row[0]) for row in shown], rng.randrange(len(shown))
                if rng.random() < 0.5:
                    store = rng.choice(cluster.ask_pd("stores")["stores"])["store"]["id"]
                    order(name="transfer-leader", region_id=ids[at], to_store_id=store)
                elif len(ids) < 4:
                    order(name="split-region", region_id=ids[at], policy="scan")
                else:
                    order(
                        name="merge-region", source_region_id=ids[at - 1], target_region_id=ids[at]
                    )

    thread = threading.Thread(target=move)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def compare(cluster, start_ts, end_ts=None):
    """Assert that both ways of reading agree, and return the number of changed rows by table."""
    counts = {}
    with cluster_history(cluster.pd, None, start_ts, end_ts, print) as history:
        tables = select_tables(history, physical_tables(history, None), None)
        expect_rows(history, tables)
        for table in tables:
            rows = TablePart(table.id)
            found = written(history.changed(rows.prefix, rows.end))
            # A range without an end is scanned entirely.
            scan = history.changed(rows.prefix, b"")
            assert found == written(takewhile(lambda each, end=rows.end: each.key < end, scan))
            counts[table.definitions[-1].info.name] = len(found)
    return counts


def write_at_random(sql, rng):
    for _ in range(rng.choice((1, 3, 12))):
        id = rng.choice((0, ROWS - 1, rng.randrange(ROWS), rng.randrange(ROWS)))
        table, key = rng.choice((("numbers", id), ("names", f"user-{id}")))
        sql.run("BEGIN")
        statement = rng.choice(
            (
                f"UPDATE shop.{table} SET n = n + 1 WHERE id = %s",
                f"UPDATE shop.{table} SET note = REPEAT('x', 400 + n) WHERE id = %s",
                f"DELETE FROM shop.{table} WHERE id >= %s ORDER BY id LIMIT {rng.choice((1, 50))}",
                f"REPLACE INTO shop.{table} (id) VALUES (%s)",
                f"SELECT * FROM shop.{table} WHERE id = %s FOR UPDATE",
            )
        )
        sql.run(statement, key)
        sql.run(rng.choice(("COMMIT", "COMMIT", "ROLLBACK")))


def test_changed_parts_equal_a_whole_scan(release, tmp_path):
    rng = random.Random(1)
    with Cluster(tmp_path, release, Settings(stores=2)) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE shop")
            for name, kind in (("numbers", "INT"), ("names", "VARCHAR(20)"), ("small", "INT")):
                columns = f"id {kind} PRIMARY KEY CLUSTERED, note TEXT, n INT DEFAULT 0"
                sql.run(f"CREATE TABLE shop.{name} ({columns})")
            sql.insert("shop.numbers", [(id, "", 0) for id in range(ROWS)])
            sql.insert("shop.names", [(f"user-{id}", "", 0) for id in range(ROWS)])
            sql.insert("shop.small", [(id, "", 0) for id in range(100)])
            times = [sql.tso()]
            with moving(cluster):
                for _ in range(ROUNDS):
                    write_at_random(sql, rng)
                    if rng.random() < 0.2:
                        compact(cluster)
                    end_ts = rng.choice((None, sql.tso()))
                    write_at_random(sql, rng)
                    compare(cluster, rng.choice(times[-3:]), end_ts)
                    times.append(sql.tso())

            # TiKV's change feed leaves out a column's conversion, and ingested files skip the WAL.
            storage = (
                "--storage",
                tmp_path / "backups",
                "--pd",
                cluster.pd,
                "--filter",
                "shop.small",
            )
            bkctl("backup", *cluster.db_options, *storage)
            start_ts = sql.tso()
            rename = ("--rename", "shop.small=shop.restored")
            bkctl("restore", "latest", *storage, "--tidb", cluster.tidb, *rename)
            sql.run("ALTER TABLE shop.small MODIFY n VARCHAR(20)")
            expected = {"numbers": 0, "names": 0, "small": 100, "restored": 100}
            if release.version >= (8, 1):
                sql.run("CREATE TABLE shop.imported LIKE shop.small")
                sql.run("IMPORT INTO shop.imported FROM SELECT * FROM shop.small")
                expected["imported"] = 100
            assert compare(cluster, start_ts) == expected
