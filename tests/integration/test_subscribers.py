"""Tables that are restored into a cluster reach its log backup and its TiCDC standby."""

import json
import subprocess

import pytest

from bkctl.restore.tidb import complete_tables
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import assert_exports, bkctl, br
from tests.storage.servers import free_port
from tests.support import console

pytestmark = pytest.mark.cluster

ROWS = 3000
_TABLES = {
    "orders": "(id INT PRIMARY KEY AUTO_INCREMENT, k INT UNIQUE, v TEXT)",
    "parts": "(id INT PRIMARY KEY NONCLUSTERED, k INT, v TEXT) PARTITION BY HASH (id) PARTITIONS 3",
    "without_key": "(id INT, k INT, v TEXT)",
}


@pytest.fixture(scope="module")
def source(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("source"), release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_gc_life_time = '2h'")
            sql.run("CREATE DATABASE old")
            for name, columns in _TABLES.items():
                sql.run(f"CREATE TABLE old.{name} {columns}")
                sql.insert(f"old.{name}", [(n, n, "x" * (n % 400)) for n in range(1, ROWS + 1)])
            back_up(cluster, "old")
            sql.run("DROP DATABASE old")
        yield cluster


@pytest.fixture(scope="module")
def second(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("second"), release, Settings()) as cluster:
        cluster.start()
        yield cluster


def back_up(cluster, name):
    stores = *cluster.db_options, "--pd", cluster.pd, "--priority", "normal"
    bkctl("backup", *stores, "--storage", cluster.home / name)


def restore(cluster, database):
    target = "--pd", cluster.pd, "--tidb", cluster.tidb, "--rename", f"old={database}"
    return "restore", "--storage", cluster.home / "old", "--filter", "old.*", *target


def update(sql, database):
    for name in _TABLES:
        sql.run(f"UPDATE {database}.{name} SET k = -k WHERE id < 50")
        sql.run(f"DELETE FROM {database}.{name} WHERE id BETWEEN 100 AND 120")
    sql.run(f"INSERT INTO {database}.orders (k) VALUES (0)")
    return sql.truth(database=database)


@pytest.mark.parametrize("most", [0, 1 << 30])
def test_the_optimizer_knows_the_rows_and_pd_is_as_it_was(source, monkeypatch, most):
    monkeypatch.setattr(complete_tables, "MOST_ANALYZED_BYTES", most)
    pause = "schedulers/balance-region-scheduler", {"delay": 7200}
    source.wait_for("PD's schedulers", lambda: source.tell_pd(*pause))
    paths = "schedulers?status=paused&timestamp=1", "config/schedule", "config/region-label/rules"
    before = list(map(source.ask_pd, paths))
    done = console.bkctl(*restore(source, f"db{most}"))
    assert (done.code, "cannot" in done.stderr) == (0, False), done.stderr
    assert list(map(source.ask_pd, paths)) == before
    assert done.stdout.count("has its row count") == (0 if most else len(_TABLES))
    with source.sql() as sql:

        def estimates():
            plans = (sql.run(f"EXPLAIN SELECT * FROM db{most}.{name}") for name in _TABLES)
            return {float(plan[0][1]) for plan in plans}

        source.wait_for("the statistics", lambda: estimates() == {ROWS})
        sql.run(f"DROP DATABASE db{most}")


def test_the_log_backup_has_the_rows(source, second):
    log, base = source.home / "log", source.home / "br"
    br(source, "log", "start", "--task-name", "pitr", "-s", f"local://{log}")
    br(source, "backup", "full", "-s", base)
    back_up(source, "base")
    report = bkctl(*restore(source, "shop"))
    assert report["tables"][0]["written_for"] == ["log backup task 'pitr'"]
    with source.sql() as sql:
        truth = update(sql, "shop")

    def checkpoint():
        files = log.glob("v1/global_checkpoint/*.ts")
        return max((int.from_bytes(each.read_bytes(), "little") for each in files), default=0)

    source.wait_for("the log's checkpoint", lambda: checkpoint() > truth.ts)
    br(source, "log", "stop", "--task-name", "pitr")
    assert_exports(truth, "--storage", source.home / "base", "--log", log, "--at", truth.ts)
    places = "-s", f"local://{log}", "--full-backup-storage", f"local://{base}"
    br(second, "restore", "point", *places, "--restored-ts", truth.ts)
    with second.sql() as sql:
        sql.assert_restored(truth)


@pytest.fixture(scope="module")
def changefeed(source, release):
    """Start TiCDC, and return a function that runs `cdc cli changefeed`."""
    cdc, address = release.program("cdc"), f"127.0.0.1:{free_port()}"
    places = "--data-dir", source.home / "cdc", "--log-file", source.home / "cdc.log"

    def run(*words):
        command = [cdc, "cli", "changefeed", *words, "--server", f"http://{address}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=300)

    command = [cdc, "server", "--addr", address, "--pd", f"http://{source.pd}", "--tz", "UTC"]
    with subprocess.Popen([*command, *places]) as server:
        try:
            source.wait_for("TiCDC", lambda: not run("list").returncode)
            yield run
        finally:
            server.kill()


@pytest.mark.parametrize(("database", "tables"), [("wide", ["*"]), ("named", list(_TABLES))])
def test_the_standby_has_the_rows(source, second, changefeed, tmp_path, database, tables):
    config = tmp_path / "changefeed.toml"
    config.write_text(f"[filter]\nrules = {[f'{database}.{each}' for each in tables]}\n")
    sink = "--sink-uri", f"mysql://root@{second.tidb}/"
    created = changefeed("create", "-c", database, "--no-confirm", "--config", config, *sink)
    assert created.returncode == 0, created.stderr
    bkctl(*restore(source, database))
    with source.sql() as sql:
        truth = update(sql, database)
    del truth.tables["without_key"]  # TiCDC skips such tables.

    def has_caught_up():
        status = json.loads(changefeed("query", "-s", "-c", database).stdout)
        assert (status["state"], status["error"]) == ("normal", None)
        return status["checkpoint_tso"] > truth.ts

    source.wait_for("the changefeed's checkpoint", has_caught_up)
    with second.sql() as sql:
        sql.assert_restored(truth, database)
