"""Run the FLASHBACK statements that a restore prints on a real TiDB. This needs no TiKV.

Unistore deletes the rows of a dropped table at once, so the test compares the tables' IDs.
"""

import re
import shutil

from bkctl.clients.sql import SqlClient, SqlServer
from examples.tikv_store import TikvStore
from tests.corpus.unistore import copy_commits, unistore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.take_backup import backup

DROP, CREATE = "DROP TABLE t", "CREATE TABLE t (id int PRIMARY KEY)"
# For each database: what happens to its table `t`, and the name under which that comes back.
ACCIDENTS = {
    "dropped": ([DROP], "{}.t"),
    "truncated": (["TRUNCATE t"], "{}.t_flashback"),
    "truncated_twice": (["TRUNCATE t", "TRUNCATE t"], None),
    "truncated_and_dropped": (["TRUNCATE t", DROP], "{}.t"),
    "dropped_twice": ([DROP, CREATE, DROP], "{}.t"),
    "renamed": (["RENAME TABLE t TO U", "DROP TABLE u", CREATE, DROP], "{}.U"),
    "whole": (["DROP DATABASE {}"], "{}.t"),
    "recreated": (["DROP DATABASE {}", "CREATE DATABASE {}"], "{}_flashback.t"),
    "one_then_all": (["TRUNCATE t", "DROP DATABASE {}"], "{}.t_flashback"),
    "whole_twice": (["DROP DATABASE {}", "CREATE DATABASE {}", "DROP DATABASE {}"], None),
    "back": ([DROP, "FLASHBACK TABLE t", "RENAME TABLE t TO test.elsewhere"], None),
    "one_partition": (["ALTER TABLE t DROP PARTITION p0"], None),
}
PARTITIONS = "PARTITION p0 VALUES LESS THAN (2), PARTITION p1 VALUES LESS THAN (9)"
OLD_SAFE_POINT = "tikv_gc_safe_point", "20200101-00:00:00 +0000"


def id_of(sql, table):
    where = "table_schema = %s AND table_name = %s"
    query = f"SELECT tidb_table_id FROM information_schema.tables WHERE {where}"
    ((found,),) = sql.rows(query, *table.split("."))
    return found


def test_the_printed_statements_return_the_original_tables(release, tmp_path):
    store, data = tmp_path / "store", tmp_path / "tidb" / "data"
    TikvStore(store, cluster_id=CLUSTER_ID).close()
    with (
        unistore(release, tmp_path / "tidb", "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as sql,
    ):
        names = [*ACCIDENTS, "restored", "restored_whole"]
        for name in names:
            sql.rows(f"CREATE DATABASE {name}")
            sql.rows(f"USE {name}")
            sql.rows(f"{CREATE} PARTITION BY RANGE (id) ({PARTITIONS})")
            sql.rows("INSERT INTO t VALUES (1)")
        with sql.transaction() as transaction:
            end_ts = int(transaction.rows("SELECT @@tidb_current_ts")[0][0])
        ids = {name: id_of(sql, f"{name}.t") for name in names}
        for name, (statements, _) in ACCIDENTS.items():
            sql.rows(f"USE {name}")
            if name == "back":  # The other statements must work without this row.
                sql.rows("INSERT INTO mysql.tidb VALUES (%s, %s, '')", *OLD_SAFE_POINT)
            for each in statements:
                sql.rows(each.format(name))
        sql.rows("DELETE FROM mysql.tidb WHERE variable_name = %s", OLD_SAFE_POINT[0])
        sql.rows("DROP TABLE restored.t")
        sql.rows("DROP DATABASE restored_whole")
        sql.rows("SET GLOBAL tidb_gc_life_time = '36h'")
        copy_commits(data, store)
        backup(store, tmp_path / "backups", end_ts=end_ts)
        shutil.copytree(store, tmp_path / "cluster" / "store-1")
        with Cluster(tmp_path / "cluster", stores=1) as cluster:
            target = "--pd", cluster.pd_address, "--tidb", address
            done = bkctl("restore", "--storage", tmp_path / "backups", *target, "--dry-run")
        told = {
            found[1]: re.findall(r"run: (.*?);(?: If|$)", line)
            for line in done.stderr.splitlines()
            if (found := re.search(r"the rows that (\w+)\.t had .* in 1d1[12]h", line))
        }

        def check(name, variant, table):
            for each in told[name][variant].split("; "):
                sql.rows(each)
            assert id_of(sql, table) == ids[name], name

        for name, (_, table) in ACCIDENTS.items():
            assert (name in told) == bool(table), done.stderr
            if table:
                check(name, 0, table.format(name))
        sql.rows("CREATE TABLE restored.t (id int)")
        check("restored", 1, "restored.t_flashback")
        sql.rows("CREATE DATABASE restored_whole")
        check("restored_whole", 1, "restored_whole_flashback.t")
