"""A partial backup ends in a consistent TiDB, with every kind of index.

Each table loses its rows 10 to 19, and entries of each index. The older backup can fill the tables
of `early`, but not those of `late` and `rows_only`, which were created after it.
"""

import json
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pymysql
import pytest

from bkctl.tidb.tablecodec import TablePart, hash_range, part_of, table_prefix
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.sql import Truth
from tests.integration.tools import bkctl, run_bkctl
from tests.support.partial_backups import make_partial, pairs_in

pytestmark = pytest.mark.cluster

_COLUMNS = "id INT NOT NULL, n INT NOT NULL, s VARCHAR(40) COLLATE utf8mb4_general_ci"
TABLES = {
    "parent": f"({_COLUMNS}, PRIMARY KEY (id) NONCLUSTERED, UNIQUE u (n) INVISIBLE, KEY p (s(3)))",
    "child": f"({_COLUMNS}, PRIMARY KEY (id), KEY f (n), FOREIGN KEY f (n) REFERENCES parent (id))",
    "common": f"({_COLUMNS}, d DECIMAL(9, 2) DEFAULT 1.5, PRIMARY KEY (id, s) CLUSTERED, "
    "UNIQUE u (n), KEY k (s, d), KEY e ((LOWER(s))))",
    "parted": f"({_COLUMNS}, KEY k (s), UNIQUE g (n) GLOBAL) PARTITION BY RANGE (id) "
    "(PARTITION a VALUES LESS THAN (100), PARTITION b VALUES LESS THAN MAXVALUE)",
}
LOST = range(10, 20)


@dataclass(frozen=True)
class Rescue:
    """A repository with the backups `old`, `new` and `partial`, and the tables in the first two."""

    repository: Path
    old: Truth
    new: dict[str, Truth]


def create_tables(sql, database):
    sql.run(f"CREATE DATABASE {database}")
    sql.run(f"USE {database}")
    has_global = bool(sql.run("SHOW VARIABLES LIKE 'tidb_enable_instance_plan_cache'"))  # 8.4
    for name, definition in TABLES.items():
        usable = definition if has_global else definition.replace("(n) GLOBAL", "(n, id)")
        sql.run(f"CREATE TABLE {name} {usable}")
        sql.insert(f"{name} (id, n, s)", [(i, i, f"Text {i}" * (1 + i % 3)) for i in range(40)])
    sql.run("INSERT INTO parted VALUES (100, 100, NULL)")


@pytest.fixture(scope="module")
def rescue(release, tmp_path_factory):
    home = tmp_path_factory.mktemp("source")
    repository = home / "backups"
    with Cluster(home, release, Settings()) as source:
        source.start()
        with source.sql() as sql:
            options = ("backup", *source.db_options, "--pd", source.pd, "--storage", repository)
            create_tables(sql, "early")
            sql.run("CREATE TABLE early.twice (id INT PRIMARY KEY, n INT, UNIQUE u (n))")
            sql.insert("early.twice", [(i, i) for i in range(40)])
            sql.run("CREATE TABLE early.counted (id INT AUTO_INCREMENT, KEY (id))")
            sql.run("CREATE TABLE early.random (id BIGINT PRIMARY KEY AUTO_RANDOM)")
            old = sql.truth(database="early")
            bkctl(*options, "--name", "old", "--end-ts", old.ts)
            for name in TABLES:
                sql.run(f"UPDATE early.{name} SET s = 'changed' WHERE id IN (12, 30)")
            sql.run("UPDATE early.twice SET n = -1 WHERE id = 12")
            sql.run("UPDATE early.twice SET n = 12 WHERE id = 30")
            sql.run("INSERT INTO early.counted VALUES (1), (70000)")
            sql.run("SET allow_auto_random_explicit_insert = 1")
            sql.run("INSERT INTO early.random VALUES (1), (70000)")
            create_tables(sql, "late")
            create_tables(sql, "rows_only")
            new = {name: sql.truth(database=name) for name in ("early", "late", "rows_only")}
            bkctl(*options, "--name", "new", "--end-ts", sql.tso())
            system = sql.run(
                "SELECT tidb_table_id FROM information_schema.tables WHERE table_schema = 'mysql' "
                "AND table_name IN ('user', 'stats_meta', 'tidb')"
            )
            described = source.ask_tidb(f"/db-table/{old.tables['twice'].ids[0]}")
    parts = {}
    for key in pairs_in(repository, "new"):
        parts.setdefault(part_of(key), []).append(key)
    lost = [hash_range(b"DB:%d" % described["db_info"]["id"], b"", b"Table:")]
    for database, truth in new.items():
        ids = {each for table in truth.tables.values() for each in table.ids}
        ids.add(min(truth.tables["parted"].ids) - 1)  # It has the global index.
        for part, keys in parts.items():
            if part is not None and part.table_id in ids and len(keys) >= 40:
                if part == TablePart(part.table_id):
                    lost.append((keys[LOST.start], keys[LOST.stop]))
                elif database != "rows_only":
                    lost.append((keys[22], keys[27]))
    uncertain = [(table_prefix(int(each)), table_prefix(int(each) + 1)) for (each,) in system]
    make_partial(repository, "new", repository / "partial", lost, uncertain)
    return Rescue(repository, old, new)


@pytest.fixture(scope="module", params=["this_machine", "hosts"])
def target(request, rescue, release, tmp_path_factory):
    """Return a cluster into which the filled backup was restored, and the restore's result."""
    with Cluster(tmp_path_factory.mktemp("target"), release, Settings()) as cluster:
        cluster.start(tidb=False)
        options = ["--fill-from", "old", "--verify"]
        with ExitStack() as stack:
            options += stack.enter_context(hosts_of(cluster))[1] if request.param == "hosts" else []
            result = restore(rescue, cluster, *options, exit_code=8)
        assert result["through"] == request.param
        cluster.start()
        yield cluster, result


def restore(rescue, cluster, *options, exit_code):
    source = ("partial", "--partial", "--storage", rescue.repository, "--pd", cluster.pd, "--json")
    return json.loads(run_bkctl("restore", *source, *options, exit_code=exit_code).stdout)


def assert_consistent(sql, rescue, database, restored_as):
    """Assert that the tables have the surviving and filled rows, and their indexes."""
    found = sql.truth(database=restored_as)
    for name in TABLES:
        table = rescue.new[database].tables[name]
        rows = [row for row in table.rows if int(row[0]) not in LOST]
        if database == "early":
            rows += [row for row in rescue.old.tables[name].rows if int(row[0]) in LOST]
        assert set(found.tables[name].rows) == set(rows), name
        assert lines_of(found.tables[name].definition) == lines_of(table.definition)
        sql.run(f"ADMIN CHECK TABLE {restored_as}.{name}")


def lines_of(definition):
    """Return the lines of a definition in any order, because rebuilt indexes come last."""
    return {line.rstrip(",") for line in definition.splitlines() if "REFERENCES" not in line}


def test_printed_statements_repair_every_table(rescue, target):
    cluster, result = target
    damaged = {each["name"]: each for each in result["damaged_tables"]}
    for name in TABLES:
        assert damaged[f"rows_only.{name}"]["sql"] == []
        assert damaged[f"rows_only.{name}"]["removed_index_entries"] in (10, 20, 30)
    twice = damaged.pop("early.twice")
    with cluster.sql() as sql:
        for table in damaged.values():
            for statement in table["sql"]:
                sql.run(statement)
            sql.run(f"ADMIN CHECK TABLE {table['name']}")
        for database in rescue.new:
            assert_consistent(sql, rescue, database, database)
        assert {"mysql.user", "mysql.tidb"} <= damaged.keys()
        for name in ("counted", "random"):
            sql.run(f"INSERT INTO early.{name} VALUES ()")
            assert sql.number("SELECT LAST_INSERT_ID() & 0xFFFFFFFF") > 70000

        with pytest.raises(pymysql.IntegrityError, match="Duplicate entry"):
            sql.run(twice["sql"][0])
        assert sql.run(twice["duplicates_sql"][0]) == [(b"12", b"2")]
        sql.run("DELETE FROM early.twice WHERE id = 12")
        for statement in twice["sql"]:
            sql.run(statement)
        sql.run("ADMIN CHECK TABLE early.twice")


def test_tidb_builds_the_indexes(rescue, target):
    cluster, _ = target
    options = ("--tidb", cluster.tidb, "--filter", "late.*", "--rename", "late=late2")
    restore(rescue, cluster, *options, exit_code=8)
    with cluster.sql() as sql:
        assert_consistent(sql, rescue, "late", "late2")


def test_tidb_keeps_filled_rows_that_break_a_unique_index(rescue, target):
    cluster, _ = target
    options = ("--tidb", cluster.tidb, "--filter", "early.twice", "--rename", "early=early2")
    result = restore(rescue, cluster, *options, "--fill-from", "old", exit_code=8)
    statements = result["tables"][0]["notes"][-1].partition("and run: ")[2].split("; ")
    with cluster.sql() as sql:
        sql.run("ADMIN CHECK TABLE early2.twice")
        assert sql.number("SELECT COUNT(*) FROM early2.twice") == 40
        sql.run("DELETE FROM early2.twice WHERE id = 12")
        for statement in statements:
            sql.run(statement)
        assert b"UNIQUE KEY `u`" in sql.run("SHOW CREATE TABLE early2.twice")[0][1]
