"""Restores of single tables leave the live ones intact, and restores around DDL do not surprise."""

import re
import threading
from contextlib import suppress

import pymysql
import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl
from tests.support.console import bkctl as bkctl_here
from tests.support.integration.table_restores import back_up, cluster, restore, restore_options, sql

__all__ = ["cluster", "sql"]


pytestmark = pytest.mark.cluster


def create_orders(sql, id_column="BIGINT AUTO_INCREMENT", action="", options=""):
    sql.run(f"CREATE TABLE orders (id {id_column} PRIMARY KEY, who INT) {options}")
    sql.run(
        "CREATE TABLE item (n INT PRIMARY KEY, of_order BIGINT, KEY (of_order), "
        f"FOREIGN KEY f (of_order) REFERENCES orders (id) {action})"
    )
    add_orders(sql, range(3))


def add_orders(sql, numbers):
    for each in numbers:
        sql.run("INSERT INTO orders (who) VALUES (%s)", each)
        sql.run("INSERT INTO item VALUES (%s, LAST_INSERT_ID())", each)


@pytest.mark.parametrize("action", ["", "ON DELETE CASCADE"])
def test_a_copy_neither_blocks_nor_follows_the_applications_deletes(cluster, sql, tmp_path, action):
    create_orders(sql, action=action)
    back_up(cluster, tmp_path)
    document, _ = restore(cluster, tmp_path, "item", "--rename", "shop.item=shop.item_old")
    sql.run("DELETE FROM item WHERE n = 1")
    sql.run("DELETE FROM orders WHERE who = 1")
    assert sql.number("SELECT COUNT(*) FROM item_old") == 3
    sql.run("DELETE FROM item_old WHERE n = 1")
    (note,) = document["tables"][0]["notes"]
    sql.run(note.partition("run: ")[2])


@pytest.mark.parametrize(
    ("id_column", "options", "jump"),
    [
        ("BIGINT AUTO_INCREMENT", "", "AUTO_INCREMENT"),
        ("BIGINT AUTO_INCREMENT", "AUTO_ID_CACHE 1", "AUTO_INCREMENT"),
        ("BIGINT AUTO_RANDOM", "", "AUTO_RANDOM_BASE"),
    ],
)
def test_a_new_order_inherits_no_item(cluster, sql, tmp_path, id_column, options, jump):
    create_orders(sql, id_column, options=options)
    back_up(cluster, tmp_path)
    sql.run(f"ALTER TABLE orders {jump} = 500000")
    add_orders(sql, range(3, 5))
    sql.run("SET foreign_key_checks = 0")
    sql.run("DROP TABLE orders")
    document, stderr = restore(cluster, tmp_path, "orders", code=8)
    (orphans,) = document["orphans"]
    assert (orphans["rows"], sql.number(orphans["query"])) == (2, 2)
    assert "rows of shop.item without a row in shop.orders" in stderr
    sql.run("INSERT INTO orders (who) VALUES (9)")
    assert sql.number("SELECT LAST_INSERT_ID() & 0xFFFFFFFF") > sql.number(
        "SELECT MAX(of_order & 0xFFFFFFFF) FROM item"
    )


def test_the_orphans_of_a_restored_child_are_counted(cluster, sql, tmp_path):
    create_orders(sql)
    sql.run("INSERT INTO item VALUES (9, NULL)")
    back_up(cluster, tmp_path)
    sql.run("DROP TABLE item")
    sql.run("DELETE FROM orders WHERE who = 1")
    document, _ = restore(cluster, tmp_path, "item", code=8)
    assert [(each["child"], each["rows"]) for each in document["orphans"]] == [("shop.item", 1)]


def test_an_analysis_that_takes_too_long_is_killed(cluster, sql, tmp_path, monkeypatch):
    columns = ", ".join(f"c{number} VARCHAR(40)" for number in range(30))
    sql.run(
        f"CREATE TABLE wide (id INT PRIMARY KEY, {columns}) PARTITION BY HASH (id) PARTITIONS 40"
    )
    sql.insert("wide", [(row, *[f"text {row}"] * 30) for row in range(4000)])
    back_up(cluster, tmp_path)
    sql.run("DROP TABLE wide")
    monkeypatch.setattr("bkctl.restore.tidb.run.OPTIONAL_STEP_SECONDS", 0.2)
    done = bkctl_here(*restore_options(cluster, tmp_path, "wide"))
    assert done.code == 0, done.stderr
    assert "would have delayed the restore" in done.document["tables"][0]["notes"][0]
    assert not [each for each in sql.run("SHOW PROCESSLIST") if b"ANALYZE" in (each[7] or b"")]
    assert sql.number("SELECT COUNT(*) FROM wide") == 4000


@pytest.mark.parametrize(
    "accident", ["TRUNCATE TABLE item", "DROP TABLE item", "DROP DATABASE shop"]
)
def test_the_time_that_changes_prints_has_the_rows_and_no_job(
    cluster, sql, release, tmp_path, accident
):
    create_orders(sql)
    start_ts = sql.tso()
    sql.run(accident)
    (ddl,) = bkctl("changes", "--pd", cluster.pd, "--start-ts", start_ts)["ddl"]
    back_up(cluster, tmp_path / "repo", "--end-ts", ddl["restore_ts"])
    with Cluster(tmp_path / "target", release, Settings()) as target:
        assert restore_cluster(target, tmp_path / "repo") == []
        target.start()
        with target.sql() as restored:
            wait_for_jobs(target, restored)
            assert restored.number("SELECT COUNT(*) FROM shop.item") == 3


def restore_cluster(target, repository, code=0):
    """Restore into a new cluster, and return the warnings about unfinished jobs."""
    target.start(tidb=False)
    done = bkctl_here("restore", "--storage", repository, "--pd", target.pd, "--json")
    assert done.code == code, done.stderr
    return done.document["queued_jobs"]


def wait_for_jobs(cluster, sql):
    cluster.wait_for("the DDL jobs", lambda: not sql.run("SELECT 1 FROM mysql.tidb_ddl_job"))


def restart_tidb(cluster, *, runs_ddl):
    cluster.kill(["tidb"])
    cluster.runs_ddl = runs_ddl
    cluster.start()


def run_in_background(cluster, statement):
    """Run a statement that waits for a DDL owner, until it ends or TiDB is killed."""

    def run():
        with suppress(pymysql.Error), cluster.sql() as sql:
            sql.run(statement)

    threading.Thread(target=run, daemon=True).start()


def test_the_printed_remedies_stop_the_queued_jobs(cluster, sql, release, tmp_path):
    create_orders(sql)
    sql.run("CREATE TABLE loaded (id INT PRIMARY KEY)")
    has_imports = bool(sql.run("SHOW TABLES FROM mysql LIKE 'tidb_import_jobs'"))
    (tmp_path / "rows.csv").write_text("1\n2\n")
    restart_tidb(cluster, runs_ddl=False)
    with cluster.sql() as waiting:
        if has_imports:
            waiting.run("IMPORT INTO shop.loaded FROM %s WITH DETACHED", str(tmp_path / "rows.csv"))
        run_in_background(cluster, "TRUNCATE TABLE shop.item")
        cluster.wait_for("the job", lambda: waiting.run("SELECT 1 FROM mysql.tidb_ddl_job"))
    back_up(cluster, tmp_path / "repo")
    restart_tidb(cluster, runs_ddl=True)

    with Cluster(tmp_path / "target", release, Settings()) as target:
        warnings = restore_cluster(target, tmp_path / "repo", code=8)
        remedies = sorted(re.search(r"and run ([A-Z ]+\d+)", each)[1] for each in warnings)
        assert [each.split()[0] for each in remedies] == ["ADMIN", *["CANCEL"] * has_imports]
        target.runs_ddl = False
        target.start()
        with target.sql() as restored:
            assert restored.run(remedies[0])[0][1] == b"successful"
            if has_imports:
                run_in_background(target, remedies[1])
                cancelling = "SELECT 1 FROM mysql.tidb_global_task WHERE state = 'cancelling'"
                target.wait_for("the cancellation", lambda: restored.run(cancelling))
            restored.run("SET GLOBAL tidb_enable_ddl = ON")
            wait_for_jobs(target, restored)
            if has_imports:
                ended = "SELECT 1 FROM mysql.tidb_import_jobs WHERE status = 'cancelled'"
                target.wait_for("the import", lambda: restored.run(ended))
            assert restored.number("SELECT COUNT(*) FROM shop.item") == 3
            assert restored.number("SELECT COUNT(*) FROM shop.loaded") == 0
