"""A recovery does no new harm, proves itself, and brings back only what was lost."""

import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from bkctl.tidb.rewrite import id_mapping
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, run_bkctl
from tests.support.console import bkctl as bkctl_here
from tests.support.integration.partitioning import BY_RANGE
from tests.support.integration.table_restores import back_up, restore, restore_options, sql

__all__ = ["sql"]
pytestmark = pytest.mark.cluster
attempt = partial(run_bkctl, exit_code=None)
BY_LIST = "PARTITION BY LIST (day) (PARTITION p0 VALUES IN (0, 2), PARTITION p1 VALUES IN (1))"


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    settings = Settings(
        stores=3, tikv='raftstore.capacity = "1GiB"\nstorage.reserve-space = "100MiB"'
    )
    with Cluster(tmp_path_factory.mktemp("recovery"), release, settings) as cluster:
        cluster.start()
        yield cluster


@pytest.mark.parametrize(
    ("keys", "how", "accident"),
    [
        ("PRIMARY KEY (id, day)", BY_RANGE, "TRUNCATE PARTITION p1"),
        ("KEY (id)", BY_RANGE, "DROP PARTITION p1"),
        ("PRIMARY KEY (id, day) NONCLUSTERED", BY_LIST, "DROP PARTITION p1"),
        ("UNIQUE KEY (id) GLOBAL", BY_RANGE, "DROP PARTITION p1"),
        ("UNIQUE KEY (id) GLOBAL", "PARTITION BY HASH (day) PARTITIONS 3", "TRUNCATE PARTITION p1"),
    ],
    ids=["truncated", "dropped", "list", "global", "hash"],
)
def test_the_statements_put_a_partition_back(cluster, sql, tmp_path, keys, how, accident):
    if "GLOBAL" in keys and cluster.release.version < (8, 4):
        pytest.skip("global indexes need TiDB 8.4")
    sql.run(f"CREATE TABLE t (id INT, day INT, note TEXT, twice INT AS (2 * id), {keys}) {how}")
    rows = {n: (n, n % 3, "old") for n in range(90)}
    sql.insert("t (id, day, note)", [*rows.values()])
    back_up(cluster, tmp_path)
    sql.run(f"ALTER TABLE t {accident}")
    later = [(100, 0, "new")] if how == BY_LIST else [(100, 1, "new")]
    later += [(1, 1, "new")] * (how != BY_LIST and keys != "KEY (id)")
    sql.insert("t (id, day, note)", later)
    options = "--partition", "p1", "--rename", "shop.t=shop.copy", "--verify"
    document, _ = restore(cluster, tmp_path, "t", *options)
    assert document["tables"][0]["rows"] == 30
    with cluster.sql() as other:
        for statement in document["statements"]:
            other.run(statement)
    found = [(int(a), int(b), c.decode()) for a, b, c in sql.run("SELECT id, day, note FROM t")]
    assert sorted(found) == sorted((rows | {row[0]: row for row in later}).values())
    sql.run("ADMIN CHECK TABLE t")
    assert "REORGANIZE" not in str(document["statements"])


@pytest.mark.parametrize("since", ["restored", "reorganized", "restored and truncated"])
@pytest.mark.parametrize("options", ["", "SHARD_ROW_ID_BITS = 4"])
def test_the_statements_double_no_row_of_a_table_without_a_key(
    cluster, sql, tmp_path, since, options
):
    if since == "reorganized" and cluster.release.version < (7, 1):
        pytest.skip("REORGANIZE PARTITION needs TiDB 7.1")
    sql.run(f"CREATE TABLE t (id INT, day INT, note TEXT, j JSON, f FLOAT) {options} {BY_RANGE}")
    rows = [(n, n % 3, None if n % 2 else "old", '{"a": 1}', 0.1) for n in range(90)]
    sql.insert("t", rows)
    back_up(cluster, tmp_path)
    if since == "reorganized":
        sql.run("ALTER TABLE t REORGANIZE PARTITION p0, p1 INTO (PARTITION p VALUES LESS THAN (2))")
    else:
        sql.run("DROP TABLE t")
        restore(cluster, tmp_path, "t")
    sql.run("DELETE FROM t WHERE day = 1 AND id != 43")
    if is_truncated := since.endswith("truncated"):
        sql.run("ALTER TABLE t TRUNCATE PARTITION p1")
        sql.insert("t", [(91, *rows[1][1:])])
    copy = "--partition", "p1", "--rename", "shop.t=shop.copy"
    document, _ = restore(cluster, tmp_path, "t", *copy, code=0 if is_truncated else 8)
    with cluster.sql() as other:
        for statement in document["statements"]:
            other.run(statement)
    found = [int(id) for (id,) in sql.run("SELECT id FROM t WHERE day = 1 ORDER BY id")]
    assert found == ([*range(1, 92, 3)] if is_truncated else [43])
    assert ("still has rows of the copy" in str(document)) != is_truncated


def test_the_manuals_privileges_restore_everything(cluster, sql, tmp_path):
    manual = (Path(__file__).parents[2] / "docs/restore-tables.md").read_text()
    privileges = re.findall("`([A-Z ]+)`", re.search(r"\| `--tidb-user`.*", manual)[0])
    sql.run("CREATE SEQUENCE s")
    sql.run("CREATE TABLE parent (id INT AUTO_INCREMENT PRIMARY KEY)")
    sql.run("CREATE TABLE child (id INT, KEY (id), FOREIGN KEY f (id) REFERENCES parent (id))")
    sql.run("CREATE VIEW v AS SELECT * FROM parent")
    sql.run("INSERT INTO parent VALUES (NEXTVAL(s))")
    truth = sql.truth()
    back_up(cluster, tmp_path)
    sql.run("DROP DATABASE shop")
    sql.run("CREATE ROLE restorer")
    sql.run("CREATE USER dba")
    sql.run("GRANT restorer TO dba")
    sql.run("SET DEFAULT ROLE ALL TO dba")
    sql.run("GRANT CREATE, ALTER, DROP, SELECT, INSERT, SUPER ON *.* TO dba")
    done = attempt(*restore_options(cluster, tmp_path, "*"), "--tidb-user", "dba")
    assert (done.returncode, "CREATE VIEW, REFERENCES" in done.stderr) == (2, True), done.stderr
    sql.run("REVOKE ALL ON *.* FROM dba")
    sql.run(f"GRANT {', '.join(privileges)} ON *.* TO restorer")
    sql.run("SET GLOBAL sql_require_primary_key = ON")
    try:
        restore(cluster, tmp_path, "*", "--tidb-user", "dba", "--verify")
    finally:
        sql.run("SET GLOBAL sql_require_primary_key = OFF")
    sql.assert_restored(truth)
    assert sql.number("SELECT COUNT(*) FROM shop.v") == 1


@pytest.mark.usefixtures("one_process")
def test_verify_keeps_wrong_rows_from_their_name(cluster, sql, tmp_path, monkeypatch):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, gone INT, a INT)")
    sql.insert("t", [(n, -n, n) for n in range(48)])
    sql.run("ALTER TABLE t DROP COLUMN gone")
    sql.run("ALTER TABLE t ADD COLUMN b DECIMAL(9, 2) DEFAULT 1.5")
    back_up(cluster, tmp_path)
    restore(cluster, tmp_path, "t", "--verify", "--rename", "shop.t=shop.good")
    monkeypatch.setattr(id_mapping, "_row_ids", lambda *arguments: None)
    done = bkctl_here(
        *restore_options(cluster, tmp_path, "t"), "--verify", "--rename", "shop.t=shop.bad"
    )
    assert (done.code, "bad" in sql.table_names()) == (5, False)


def test_undo_leaves_restored_rows_alone(cluster, sql, tmp_path):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, a INT)")
    sql.insert("t", [(n, 0) for n in range(99)])
    before = sql.tso()
    sql.run("UPDATE t SET a = 1")
    back_up(cluster, tmp_path / "repo")

    def undo(target, table, start):
        options = "--pd", target.pd, "--tidb", target.tidb, "--filter", table, "--start-ts", start
        with target.sql() as session:
            return attempt("undo", *options, "--end-ts", session.tso(), "--apply").returncode

    restore(cluster, tmp_path / "repo", "t", "--rename", "shop.t=shop.copy")
    assert (undo(cluster, "shop.copy", before), sql.number("SELECT SUM(a) FROM copy")) == (8, 99)
    with Cluster(tmp_path / "new", cluster.release, Settings(stores=3)) as new:
        new.start(tidb=False)
        bkctl("restore", "--storage", tmp_path / "repo", "--pd", new.pd, "--verify")
        new.start()
        assert undo(new, "shop.t", before) == 2
        with new.sql() as other:
            later = other.tso()
            other.run("UPDATE shop.t SET a = 2")
            assert (undo(new, "shop.t", later), other.number("SELECT SUM(a) FROM shop.t")) == (
                0,
                99,
            )
        new.kill()
        done = attempt("backup", *new.db_options, "--storage", "noop://", "--end-ts", before)
        assert (done.returncode, "no earlier history" in done.stderr) == (2, True)


def test_restores_stop_before_the_applications_writes_fail(cluster, sql, tmp_path):
    sql.run("CREATE TABLE app (id INT)")
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, data MEDIUMBLOB)")
    for n in range(200):
        sql.insert("t", [(n, os.urandom(500_000))])
    back_up(cluster, tmp_path, "--confirm", "none", "--sst-max-size", "8MiB")
    ended = threading.Event()

    def write():
        with cluster.sql() as app:
            while not ended.wait(0.1):
                app.run("INSERT INTO shop.app VALUES (1)")

    with ThreadPoolExecutor() as threads:
        writer = threads.submit(write)
        try:
            for n in range(12):
                options = "--rename", f"shop.t=shop.t{n}", "--region-size", "8MiB"
                if (done := attempt(*restore_options(cluster, tmp_path, "t"), *options)).returncode:
                    break
        finally:
            ended.set()
        writer.result()
    assert n > 0
    assert re.search("does not fit|leave disk space", done.stderr), done.stderr
