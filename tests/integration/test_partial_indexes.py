"""Tables with partial indexes are exported, restored and reverted with all of their rows."""

import json
import shutil
import subprocess

import pymysql
import pytest
from msgspec.structs import replace

from bkctl.tidb.schema.repair_statements import duplicates_query
from bkctl.tidb.schema.table_info import read_model
from tests.integration.tools import bkctl, br, run_bkctl
from tests.support.integration.logged_cluster import Site
from tests.support.integration.sql_scripts import commit, run_file
from tests.support.integration.table_restores import back_up, cluster, restore, sql

__all__ = ["cluster", "sql"]
pytestmark = pytest.mark.cluster

TABLES = {
    "users": """id INT PRIMARY KEY, email VARCHAR(20) NOT NULL, n INT, gone TIMESTAMP NULL,
        UNIQUE KEY live (email) WHERE gone IS NULL, KEY high (n) WHERE n > 6""",
    "heap": """id INT NOT NULL AUTO_INCREMENT, email VARCHAR(20), n INT, gone TIMESTAMP NULL,
        KEY low (id) WHERE n < 3, KEY (id, n, email),
        KEY hidden (n) WHERE email != 'it''s */' INVISIBLE""",
    # TiDB cannot check this table as a whole.
    "prefixed": """id INT PRIMARY KEY, email VARCHAR(20), n INT, gone TIMESTAMP NULL,
        KEY start (email(2)), KEY late (n) WHERE gone > '2020-01-01'""",
}
ROWS = [(n, f"u{n % 20}", n % 10, "2026-03-01" if n > 20 else None) for n in range(1, 32)]


@pytest.fixture
def tables(sql):
    try:
        for name, columns in TABLES.items():
            sql.run(f"CREATE TABLE {name} ({columns})")
            sql.insert(name, ROWS)
    except pymysql.MySQLError as e:
        if e.args[0] != 1064 or sql.table_names("shop"):
            raise
        pytest.skip("this TiDB has no partial indexes")


def state(sql, database="shop"):
    """Return the rows and the indexes of each table, once TiDB has checked those indexes."""
    found = {}
    for name in TABLES:
        indexes = sql.run(
            "SELECT DISTINCT key_name, non_unique, is_visible, predicate FROM "
            "information_schema.tidb_indexes WHERE table_schema = %s AND table_name = %s",
            *(database, name),
        )
        for index in (each[0].decode() for each in indexes if each[3] and each[2] == b"YES"):
            sql.run(f"ADMIN CHECK INDEX {database}.{name} {index}")
        rows = sql.run(f"SELECT * FROM {database}.{name} USE INDEX () ORDER BY id")
        found[name] = rows, set(indexes)
    return found


def test_a_restore_and_a_load_have_all_rows_and_conditions(cluster, sql, tables, tmp_path):
    original, storage = state(sql), tmp_path / "backups"
    back_up(cluster, storage, "--filter", "shop.*")
    assert "partial" in run_bkctl("verify", "--storage", storage, "--level", "rows").stdout
    restore(cluster, storage, "*", "--rename", "shop=copied", "--verify")
    assert state(sql, "copied") == original

    bkctl("export", "--storage", storage, "--format", "sql", "--to", tmp_path / "out")
    sql.run("DROP DATABASE shop")
    client = shutil.which("mysql") or shutil.which("mariadb") or pytest.skip("no MySQL client")
    host, port = cluster.tidb.split(":")
    login = "--no-defaults", "-h", host, "-P", port, "-u", "root"
    zone = "--time-zone", "+00:00"  # for the condition on `gone`
    subprocess.run(["bash", tmp_path / "out/load.sh", *zone, client, *login], check=True)
    assert state(sql) == original


@pytest.mark.parametrize("is_applied", [True, False])
def test_an_undo_finds_rows_outside_the_index(cluster, sql, tables, is_applied):
    original = state(sql)
    sql.run("BEGIN")
    for name in TABLES:
        sql.run(f"DELETE FROM {name} USE INDEX () WHERE id IN (5, 25)")
        sql.run(f"UPDATE {name} USE INDEX () SET n = 4, gone = '2026-04-01' WHERE id <= 20")
        sql.run(f"UPDATE {name} USE INDEX () SET gone = NULL WHERE id = 21")
    words = "undo", "--pd", cluster.pd, "--filter", "shop.*", "--txn", commit(sql, "COMMIT")
    if is_applied:
        bkctl(*words, "--tidb", cluster.tidb, "--apply")
    else:
        done = run_file(cluster, run_bkctl(*words).stdout)
        assert not done.returncode, done.stderr
    assert state(sql) == original


def test_a_value_that_another_row_has_taken_in_the_index_is_a_conflict(cluster, sql, tables):
    txn = commit(sql, "UPDATE users SET gone = '2026-04-01' WHERE id IN (1, 2)")
    sql.run("INSERT INTO users VALUES (50, 'u1', 0, NULL), (51, 'u2', 0, '2026-05-01')")
    done = run_bkctl("undo", "--pd", cluster.pd, "--filter", "shop.*", "--txn", txn, exit_code=8)
    assert not run_file(cluster, done.stdout).returncode
    live = sql.run("SELECT id FROM users USE INDEX () WHERE gone IS NULL AND id IN (1, 2)")
    assert live == [(b"2",)]


def test_a_log_is_restored_and_an_ingested_index_is_rebuilt(cluster, sql, tables, tmp_path):
    br(cluster, "log", "start", "--task-name", "partial", "-s", f"local://{tmp_path}/log")
    try:
        site = Site(cluster, sql, tmp_path)
        back_up(cluster, tmp_path / "backups", "--filter", "shop.*")
        for name in TABLES:
            sql.insert(name, [(40, "u1", 5, "2010-01-01"), (41, "new", 9, None)])
        sql.run("ALTER TABLE users ADD UNIQUE KEY added (email) WHERE id > 30")
        site.flush()
    finally:
        br(cluster, "log", "stop", "--task-name", "partial")
    words = *site.source, *site.target, "--filter", "shop.*", "--rename", "shop=replayed"
    done = run_bkctl("restore", *words, "--verify", "--json")
    assert json.loads(done.stdout)["status"] == "ok"
    assert state(sql, "replayed") == state(sql)


def test_duplicates_are_listed_although_the_table_has_a_unique_index(cluster, sql, tables):
    table = read_model(cluster.ask_tidb("/schema/shop/users"), "")
    index = next(each for each in table.indexes if each.is_unique)
    assert sql.run(duplicates_query(table, "users", index)) == []
    assert len(sql.run(duplicates_query(table, "users", replace(index, condition="")))) == 11
