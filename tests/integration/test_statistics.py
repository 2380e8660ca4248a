"""A table that a restore does not analyze gets the statistics and the plans of its source."""

import json

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, run_bkctl

NO_ANALYZE = (
    "from bkctl.restore.tidb import complete_tables\ncomplete_tables.MOST_ANALYZED_BYTES = 0"
)
# The process dies in the middle of the second transaction.
KILLED = """
import os
from bkctl.clients.sql import SqlTransaction
commit, left = SqlTransaction.commit, [1]
SqlTransaction.commit = lambda self: commit(self) if left and left.pop() else os._exit(9)
"""
TABLES = {
    "altered": "",
    "parts": "PARTITION BY HASH (id) PARTITIONS 2",
}
CONDITIONS = "state = 0", "state > 500", "state = 0 AND name = 'N7'", "name < 'n2'"


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            sql.run("CREATE DATABASE shop")
            for name, options in TABLES.items():
                sql.run(
                    f"CREATE TABLE shop.{name} (gone INT, id INT PRIMARY KEY, state INT, name "
                    f"VARCHAR(9) COLLATE utf8mb4_general_ci, KEY (gone), KEY (state)) {options}"
                )
                rows = [(n, n, 0 if n % 10 else n, f"n{n % 70}") for n in range(1000)]
                sql.insert(f"shop.{name}", rows)
            sql.run("ALTER TABLE shop.altered DROP COLUMN gone")
            sql.run("ANALYZE TABLE shop.altered, shop.parts ALL COLUMNS WITH 16 BUCKETS, 3 TOPN")
        stores = *cluster.db_options, "--pd", cluster.pd, "--priority", "normal"
        bkctl("backup", *stores, "--storage", cluster.home / "whole")
        bkctl("backup", *stores, "--storage", cluster.home / "filtered", "--filter", "shop.*")
        yield cluster


def restore(cluster, backup, database, *options, patch="", exit_code=0):
    source = "--storage", cluster.home / backup, "--filter", "shop.*"
    target = "--pd", cluster.pd, "--tidb", cluster.tidb, "--rename", f"shop={database}"
    words = "restore", *source, *target, "--json", *options
    done = run_bkctl(*words, patch=NO_ANALYZE + patch, exit_code=exit_code)
    return exit_code or [each["notes"][-1] for each in json.loads(done.stdout)["tables"]]


def statistics(sql, database):
    """Return the plans, and the buckets and frequent values that TiDB has loaded for them."""
    plans = [
        [row[0] for row in sql.run(f"EXPLAIN FORMAT = 'brief' SELECT * FROM {table} WHERE {where}")]
        for table in (f"{database}.{name}" for name in TABLES)
        for where in CONDITIONS
    ]
    where = f"db_name = '{database}' AND column_name = 'state' AND partition_name IN ('', 'global')"
    shown = (sql.run(f"SHOW STATS_{kind} WHERE {where}") for kind in ("BUCKETS", "TOPN"))
    return plans, sorted(row[1:] for rows in shown for row in rows)


def stored(sql, database):
    """Return the numbers of stored rows about a database's tables and partitions."""
    ids = ",".join(
        str(id) for each in sql.truth(database=database).tables.values() for id in each.ids
    )
    return [
        sql.number(f"SELECT COUNT(*) FROM mysql.stats_{kind} WHERE table_id IN ({ids})")
        for kind in ("buckets", "top_n", "fm_sketch")
    ]


def test_a_resumed_restore_has_the_statistics_of_the_source(cluster):
    restore(cluster, "whole", "copy", patch=KILLED, exit_code=9)
    notes = restore(cluster, "whole", "copy", "--resume")
    assert [each.endswith("has the statistics from the backup") for each in notes] == [True] * 2
    with cluster.sql() as sql:
        assert stored(sql, "copy") == stored(sql, "shop")
        assert all(stored(sql, "copy"))

        def are_equal():
            found = statistics(sql, "copy")
            return found[1] and found == statistics(sql, "shop")

        cluster.wait_for("the source's statistics", are_equal)


def test_a_filtered_backup_gives_only_row_counts(cluster):
    notes = restore(cluster, "filtered", "counted")
    assert ["has its row count" in each and "stopped" not in each for each in notes] == [True] * 2
