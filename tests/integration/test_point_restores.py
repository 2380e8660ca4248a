"""No command gives wrong rows after `br restore point` has written into a logged cluster."""

import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br, rows_in, run_bkctl
from tests.support.integration.logged_cluster import Site

pytestmark = pytest.mark.cluster

# Only the first table is in br's full backup, and so is only its database.
TABLES = {
    "early.old": "",
    "early.young": "",
    "late.parts": "PARTITION BY HASH (id) PARTITIONS 2",
}
BLOCKLISTS = "log/v1/log_restore_tables_blocklists"


@pytest.fixture(autouse=True)
def _needs_newer_br(release) -> None:
    text = subprocess.check_output([release.program("br"), "--version"], text=True)
    found = re.search(r"Release Version:\s*v?(\d+)\.(\d+)\.(\d+)", text)
    assert found, text
    if tuple(map(int, found.groups())) < (8, 5, 5):
        pytest.skip("br before 8.5.5 cannot restore a point in time while a log backup task runs")


def start_log(site: Site) -> None:
    br(site.cluster, "log", "start", "--task-name", "test", "-s", f"local://{site.home}/log")


def back_up(site: Site) -> None:
    stores = *site.cluster.db_options, "--pd", site.cluster.pd
    bkctl("backup", *stores, *site.source[:2], "--incremental")


def fill(site: Site) -> tuple[object, ...]:
    """Create the tables, and return the arguments with which br restores them."""
    start_log(site)
    for name, partitions in TABLES.items():
        site.sql.run(f"CREATE DATABASE IF NOT EXISTS {name.split('.')[0]}")
        site.sql.run(f"CREATE TABLE {name} (id INT PRIMARY KEY, v INT, KEY (v)) {partitions}")
        site.sql.insert(name, [(n, n) for n in range(30)])
        if name == "early.old":
            br(site.cluster, "backup", "full", "-s", site.home / "br")
    at = site.sql.tso()
    site.flush()
    sources = "-s", f"local://{site.home}/log", "--full-backup-storage", site.home / "br"
    return "restore", "point", *sources, "--restored-ts", at


def assert_refused(site: Site) -> None:
    """Assert that no restored table is exported, even once br's list of them is gone."""
    for is_listed in (True, False):
        assert any(site.home.glob(f"{BLOCKLISTS}/*.meta")) == is_listed
        for name in TABLES:
            words = *site.source, "--filter", name, "--to", site.home / "refused"
            said = run_bkctl("export", *words, exit_code=2).stderr
            assert re.search(r"br restore (point )?loaded table", said)
        shutil.rmtree(site.home / BLOCKLISTS, ignore_errors=True)


def assert_exported(site: Site, folder: Path, *source: object) -> None:
    filters = "--filter", "early.*", "--filter", "late.*"
    bkctl("export", *source, *filters, "--to", folder, "--format", "csv")
    found = rows_in(folder)
    for name in TABLES:
        assert found[name.split(".")[1]] == Counter(site.rows(name))


def test_a_filtered_restore_into_the_source(release, tmp_path):
    with Cluster(tmp_path, release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            site = Site(cluster, sql, tmp_path)
            restore = fill(site)
            sql.run("DROP TABLE early.old, early.young")
            sql.run("DROP DATABASE late")
            sql.run("CREATE TABLE early.other (id INT PRIMARY KEY)")
            back_up(site)
            br(cluster, *restore, *(word for name in TABLES for word in ("-f", name)))
            update = site.commit(*(f"UPDATE {name} SET v = -1 WHERE id = 1" for name in TABLES))
            site.flush()

            assert "br restore point began" in run_bkctl("verify", *site.source[2:]).stdout
            assert "late" in run_bkctl("status", *site.source, exit_code=None).stderr
            copy = "--filter", "early.young", "--rename", "early.young=early.copy", "--verify"
            run_bkctl("restore", *site.source, *site.target, *copy, exit_code=2)
            listed = run_bkctl("changes", *site.source, "--txn", update, exit_code=8)
            assert all(name in listed.stderr for name in TABLES)
            site.undo(update, code=8)
            assert all(len(site.rows(name)) == 30 for name in TABLES)
            bkctl("export", *site.source, "--filter", "early.other", "--to", tmp_path / "other")
            assert_refused(site)

            # The restored rows are older than the base of this incremental backup.
            back_up(site)
            assert_exported(site, tmp_path / "incremental", *site.source[:2])
            site.commit(*(f"DELETE FROM {name} WHERE id = 2" for name in TABLES))
            site.flush()
            assert_exported(site, tmp_path / "with-log", *site.source)


def test_an_unfiltered_restore_into_a_new_cluster(release, tmp_path):
    (source_home := tmp_path / "source").mkdir()
    with Cluster(source_home, release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            restore = fill(Site(cluster, sql, source_home))
    (home := tmp_path / "target").mkdir()
    with Cluster(home, release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            site = Site(cluster, sql, home)
            start_log(site)
            back_up(site)
            br(cluster, *restore)
            site.flush()
            assert_refused(site)
            back_up(site)
            assert_exported(site, home / "incremental", *site.source[:2])


def test_the_files_of_a_plain_restore_are_read_from_the_log(release, tmp_path):
    filled = {"early.old": "", "late.parts": "PARTITION BY HASH (id) PARTITIONS 3"}
    tables = filled | {"early.young": ""}
    with Cluster(tmp_path, release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            site = Site(cluster, sql, tmp_path)
            for name, partitions in tables.items():
                sql.run(f"CREATE DATABASE IF NOT EXISTS {name.split('.')[0]}")
                columns = "id INT PRIMARY KEY, v INT, note TEXT, KEY (v)"
                sql.run(f"CREATE TABLE {name} ({columns}) {partitions}")
            for name in filled:  # One table and one partition stay empty.
                sql.insert(name, [(n, n, "x" * 9 * n) for n in range(90) if n % 3])
            start_log(site)
            filters = "-f", "early.*", "-f", "late.*"
            br(cluster, "backup", "full", *filters, "-s", tmp_path / "br")
            sql.run(f"DROP TABLE {', '.join(tables)}")
            back_up(site)
            br(cluster, "restore", "full", *filters, "-s", tmp_path / "br")
            site.commit(*(f"INSERT INTO {name} VALUES (3, 3, 'new')" for name in tables))
            site.commit(*(f"DELETE FROM {name} WHERE id IN (2, 80)" for name in filled))
            before = {name: site.rows(name) for name in filled}
            update = site.commit(*(f"UPDATE {name} SET note = '' WHERE id > 20" for name in filled))
            site.flush()
            assert_exported(site, tmp_path / "rows", *site.source)

            copy = "--filter", "late.parts", "--rename", "late.parts=late.copy", "--verify"
            bkctl("restore", *site.source, *site.target, *copy)
            assert site.rows("late.copy") == site.rows("late.parts")
            site.undo(update, code=0)
            assert {name: site.rows(name) for name in filled} == before
            back_up(site)
            site.flush()
            assert "warning" not in run_bkctl("verify", *site.source, "--level", "deep").stderr
