"""Run the SQL that merges a copy into its live table on a real TiDB. This needs no TiKV."""

import re
import shutil
from collections import Counter
from types import SimpleNamespace

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.sql import SqlClient, SqlServer
from bkctl.restore.tidb.lost_rows import LostRows
from bkctl.restore.tidb.objects.create_tables import NewTables, read_tables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.session import RestoreSession
from bkctl.user_data import unmarked
from examples.tikv_store import TikvStore
from tests.corpus.unistore import copy_commits, unistore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID

OLD = (1, "a"), (2, "b"), (3, "cc"), (4, None)
KEY = "id INT PRIMARY KEY, v VARCHAR(9)"
# For each table: its definition, its live rows, and the old IDs that cannot come back.
TABLES = {
    "counted": ("(id INT AUTO_INCREMENT KEY, v TEXT)", [(None, "a"), (None, "new")], {2}),
    "uncached": ("(id INT AUTO_INCREMENT KEY, v TEXT) AUTO_ID_CACHE = 1", [(None, "new")], {1}),
    "tiny": ("(id TINYINT AUTO_INCREMENT KEY, v TEXT)", [(None, "new")], {1}),
    "random": ("(id BIGINT AUTO_RANDOM KEY, v TEXT)", [(None, "new")], set()),
    "empty": (f"({KEY})", [], set()),
    "keyless": ("(id INT, v TEXT)", [(1, "new")], set()),
    "dumped_keyless": ("(id INT, v TEXT)", [(1, "a")], {2, 3, 4}),
    "uniques": (f"({KEY} UNIQUE)", [(1, "x"), (8, "b"), (9, None)], {1, 2}),
    "cased": ("(id INT KEY NONCLUSTERED, v CHAR(9) COLLATE utf8mb4_general_ci)", [(1, "A")], {1}),
    "prefixed": (f"({KEY}, UNIQUE (v(1)))", [(9, "cx")], {3}),
    "computed": (f"({KEY}, g CHAR(9) AS (UPPER(v)) STORED UNIQUE)", [(9, "B")], {2}),
    "expression": (f"({KEY}, UNIQUE ((LOWER(v))))", [(9, "B")], {2}),
    "hashed": (f"({KEY}) PARTITION BY HASH (id) PARTITIONS 3", [(3, "new")], {3}),
    "child": (f"({KEY})", [], set()),
    "parent": (f"({KEY})", [(9, "new")], set()),
    "tree": (f"({KEY}, up INT DEFAULT 4)", [], set()),
}
FOREIGN_KEYS = (
    "child ADD FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE",
    "tree ADD FOREIGN KEY (up) REFERENCES tree (id)",
)


@pytest.fixture(scope="module")
def merged(release, tmp_path_factory):
    """Plan and run the statements for all tables. Each `NAME_old` stands for a restored copy."""
    home = tmp_path_factory.mktemp("put_back")
    with (
        unistore(release, home / "tidb", "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as sql,
        RestoreSession(SqlServer.at(address)) as session,
    ):
        sql.rows("USE test")
        sql.rows("SET allow_auto_random_explicit_insert = 1")
        for name, (definition, live, _) in TABLES.items():
            for table, rows in (f"{name}_old", OLD), (name, live):
                sql.rows(f"CREATE TABLE {table} {definition}")
                for row in rows:
                    sql.rows(f"INSERT INTO {table} (id, v) VALUES (%s, %s)", *row)
        for each in FOREIGN_KEYS:
            sql.rows(f"ALTER TABLE {each}")
        before = {name: rows_of(sql, name) for name in TABLES}
        TikvStore(home / "store", cluster_id=CLUSTER_ID).close()
        copy_commits(home / "tidb" / "data", home / "store")
        shutil.copytree(home / "store", home / "cluster" / "store-1")
        with Cluster(home / "cluster", stores=1) as cluster, PdClient(cluster.pd_address) as pd:
            found = read_tables(pd, [("test", f"{name}_old") for name in TABLES])
            copies = [ChosenTable(("test", e[1][:-4]), e, {}, found[e]) for e in sorted(found)]
            tables = NewTables(session, copies, 1)
            tables.published |= found
            into = SimpleNamespace(what=SimpleNamespace(tables=None))
            request = SimpleNamespace(into=into, replaces=False, dropped_ids=frozenset())
            lost = LostRows(request, pd, session, pd.cluster_id)
            lost.plan(tables, copies, 600)
        with SqlClient(SqlServer.at(address)) as other:
            for statement in lost.left_sql.statements:
                other.rows(statement)
        yield SimpleNamespace(sql=sql, before=before, problems=[*map(unmarked, lost.problems)])


def rows_of(sql, table):
    return Counter(map(tuple, sql.rows(f"SELECT id, v FROM {table}")))


@pytest.mark.parametrize("name", TABLES)
def test_live_rows_stay_and_each_old_row_returns_or_is_reported(merged, name):
    sql, left_out = merged.sql, TABLES[name][2]
    returned = Counter(row for row in OLD if row[0] not in left_out)
    assert rows_of(sql, name) == merged.before[name] | returned
    sql.rows(f"ADMIN CHECK TABLE {name}")
    problem = "".join(each for each in merged.problems if f"table test.{name}_old:" in each)
    assert bool(problem) == bool(left_out), problem
    if left_out and "keyless" not in name:
        assert f"of which {len(left_out)} have other values" in problem
        assert {row[0] for row in sql.rows(re.search("run: (.*)", problem)[1])} == left_out
    if "AUTO_" in TABLES[name][0]:
        sql.rows(f"INSERT INTO {name} (v) VALUES ('later')")
        assert rows_of(sql, name).total() == (merged.before[name] | returned).total() + 1
