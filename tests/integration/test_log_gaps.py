"""No command gives wrong rows with exit code 0 if a real log lacks ingested or filtered rows."""

import contextlib
from pathlib import Path

import pytest

from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.tso import compose
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br, log_checkpoint, run_bkctl
from tests.support.br.log_migrations import all_metadata
from tests.support.br.table_backups import row_key
from tests.support.integration.logged_cluster import DB, Site

pytestmark = pytest.mark.cluster

SHAPES = {
    "key": "id INT PRIMARY KEY, k INT, v INT",
    "index": "id INT PRIMARY KEY, k INT, v INT, KEY (k)",
    "auto": "id INT PRIMARY KEY AUTO_INCREMENT, k INT, v INT",
    "heap": "id INT, k INT, v INT",
}
# More keys than `restore --as-new` writes in a transaction.
MANY = 50_001
INGESTS_AS_IF_OVERRULED = """
from bkctl.restore.reset import run
run._ResetRun._choose_ingestion = lambda *given: True
"""


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    release.program("br")
    with Cluster(tmp_path_factory.mktemp("cluster"), release, Settings()) as started:
        started.start()
        yield started


@contextlib.contextmanager
def logged(cluster, home: Path, *options: str):
    """Create a table `old_*` with rows and an empty one of each shape, and start a log task."""
    with cluster.sql() as sql:
        sql.run(f"CREATE DATABASE {DB}")
        sql.run(f"USE {DB}")
        for name, columns in SHAPES.items():
            sql.run(f"CREATE TABLE old_{name} ({columns})")
            sql.run(f"CREATE TABLE empty_{name} ({columns})")
            sql.insert(f"old_{name}", [(n, n, n) for n in (1, 2, 3)])
        br(cluster, "log", "start", "--task-name", DB, "-s", f"local://{home}/log", *options)
        try:
            yield Site(cluster, sql, home)
        finally:
            br(cluster, "log", "stop", "--task-name", DB)
            sql.run(f"DROP DATABASE {DB}")


def test_imported_rows_are_not_deleted(cluster, tmp_path):
    with logged(cluster, tmp_path) as site:
        if b"-v8." not in site.sql.run("SELECT VERSION()")[0][0]:
            pytest.skip("this version has no IMPORT INTO ... FROM SELECT")
        site.back_up()
        tables = [f"empty_{name}" for name in SHAPES]
        for table in tables:
            site.sql.run(f"IMPORT INTO {table} FROM SELECT * FROM old_key WITH disable_precheck")
        for name in ("index", "auto", "heap"):
            site.sql.run(f"CREATE TABLE new_{name} ({SHAPES[name]})")
        healthy = [*(f"old_{name}" for name in SHAPES), "new_index", "new_auto", "new_heap"]
        before = [site.rows(each) for each in (*tables, *healthy)]
        site.flush()
        insert = site.commit(*(f"INSERT INTO {each} VALUES (7, 7, 7)" for each in healthy))
        update = site.commit(*(f"UPDATE {each} SET v = 0 WHERE id = 1" for each in tables))
        site.flush()

        site.export("old_*", 0)
        site.export("new_*", 0)
        site.undo(insert, code=0)
        # A log has ingested rows only if TiKV happens to scan their Region again.
        exported = run_bkctl("export", *site.source, "--filter", f"{DB}.empty_index",
                             "--to", tmp_path / "all", exit_code=2)  # fmt: skip
        assert "`empty_index` has rows that are in neither" in exported.stderr
        assert "empty_key" in site.undo(update, code=8)
        site.undo(update, *site.after_gc(update), code=8)
        assert all(len(site.rows(each)) == 3 for each in tables)
        site.undo(update, "--pd", cluster.pd, code=0)
        assert [site.rows(each) for each in (*tables, *healthy)] == before


def test_restores_of_bkctl_are_recorded(cluster, tmp_path):
    with logged(cluster, tmp_path) as site:
        site.sql.insert("empty_key", [(n, n, n) for n in range(MANY)])
        site.back_up()
        restore = "restore", *site.source[:2], "--pd", cluster.pd
        renamed = "--filter", f"{DB}.old_key", "--rename", f"{DB}.old_key={DB}.restored"
        bkctl(*restore, "--tidb", cluster.tidb, *renamed)
        site.sql.run("UPDATE empty_key SET v = -1")
        as_new = *restore, "--as-new", "--filter", f"{DB}.empty_key", "--filter", f"{DB}.old_key"
        bkctl(*as_new)
        site.flush()
        site.export("empty_key", 0)
        site.sql.run("UPDATE empty_key SET v = -1")
        run_bkctl(*as_new, patch=INGESTS_AS_IF_OVERRULED, exit_code=8)
        site.flush()
        update = site.commit("UPDATE empty_key SET v = 0 WHERE id = 5")
        site.flush()

        site.export("restored", 0)
        assert "restore --as-new loaded table" in site.export("empty_key", 2)
        site.export("old_key", 0)
        run_bkctl("get", f"{DB}.restored_r1", *site.source)
        assert "--as-new" in site.undo(update, code=8)
        assert site.sql.number("SELECT v FROM empty_key WHERE id = 5") == 0


def test_a_task_with_a_filter(cluster, tmp_path):
    with logged(cluster, tmp_path, "--filter", f"{DB}.old_*") as site:
        site.back_up()
        site.sql.run("TRUNCATE TABLE old_key")
        tables = ("old_index", "old_key", "empty_key")
        txn = site.commit(*(f"INSERT INTO {each} VALUES (7, 7, 7)" for each in tables))
        site.flush()

        site.export("old_index", 0)
        for table in tables[1:]:
            assert f"may lack writes to table `{DB}`.`{table}`" in site.export(table, 8)
        listed = run_bkctl("changes", *site.source, "--txn", txn, exit_code=8)
        assert f"{DB}.empty_key" in listed.stderr
        assert f"{DB}.empty_key" in site.undo(txn, code=8)
        # Only PD knows that the task observes a table without writes.
        site.export("old_auto", 8)
        words = *site.source, "--pd", cluster.pd, "--filter", f"{DB}.old_auto"
        bkctl("export", *words, "--to", tmp_path / "quiet")
        said = site.undo(txn, *site.after_gc(txn), "--filter", f"{DB}.*", code=8)
        assert (f"{DB}.old_key" in said, f"{DB}.old_auto" in said) == (True, False)

        renamed = "--filter", f"{DB}.old_index", "--rename", f"{DB}.old_index={DB}.copy"
        bkctl("restore", *site.source, "--at", txn + (1000 << 18), *site.target, *renamed)
        assert site.sql.run("SELECT id FROM copy USE INDEX (k) WHERE k = 7") == [(b"7",)]


def test_a_rollback_during_a_pause_leaves_no_sign(cluster, tmp_path):
    """TiKV's scan after a pause skips rollbacks, so the log has a value that never ends."""
    with logged(cluster, tmp_path) as site, PdClient(cluster.pd) as pd:
        site.back_up()
        table_id = site.sql.number(
            "SELECT tidb_table_id FROM information_schema.tables "
            f"WHERE table_schema = '{DB}' AND table_name = 'old_key'"
        )

        def has_value() -> bool:
            files = all_metadata(tmp_path / "log").values()
            parts = (part for each in files for group in each.file_groups for part in group.parts)
            return any((part.table_id, part.cf) == (table_id, "default") for part in parts)

        changes = [(row_key(table_id, 99), bytes(1000))]
        transaction = Transaction(StoreClient(pd), pd.tso(), changes, 1)
        transaction.prewrite()
        cluster.wait_for("the flush of the value", has_value)
        br(cluster, "log", "pause", "--task-name", DB)
        transaction.roll_back()
        site.commit("INSERT INTO old_key VALUES (7, 7, 7)")
        br(cluster, "log", "resume", "--task-name", DB)
        later = site.sql.tso() + compose(45_000)
        cluster.wait_for("the log's checkpoint", lambda: log_checkpoint(tmp_path / "log") > later)
        assert "warning" not in site.export("old_key", 0)
        run_bkctl("verify", *site.source)
