"""Tables that are ingested beside a log backup task come back from its log, with br and bkctl."""

import shutil
import signal
import subprocess

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.release import oldest_version
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import assert_exports, bkctl, br, log_checkpoint, run_bkctl

pytestmark = pytest.mark.cluster

_TABLES = {
    "orders": "(id INT PRIMARY KEY, k INT UNIQUE, v TEXT)",
    "parts": "(id INT PRIMARY KEY NONCLUSTERED, k INT, v TEXT) PARTITION BY HASH (id) PARTITIONS 2",
}
_KILL = """
import os
from bkctl.storage.br_folder import BrFolder
write = BrFolder.write
def write_and_die(storage, name, data):
    write(storage, name, data)
    if name.endswith({ending!r}):
        os.killpg(0, 9)
os.setpgid(0, 0)
BrFolder.write = write_and_die
"""


@pytest.fixture(scope="module")
def recorded(release, tmp_path_factory):
    """Return the folder with the log and its two bases, the bases' time, and the true rows."""
    tmp_path = tmp_path_factory.mktemp("ingested")
    settings = Settings(tikv='log-backup.max-flush-interval = "11s"')
    log, base = tmp_path / "log", tmp_path / "br"
    url = "-s", f"local://{log}"

    def restore(database):
        target = "--pd", source.pd, "--tidb", source.tidb, "--rename", f"old={database}"
        return "restore", "--storage", tmp_path / "old", "--filter", "old.*", *target, "--jobs", 1

    def back_up(name):
        stores = *source.db_options, "--pd", source.pd, "--priority", "normal"
        bkctl("backup", *stores, "--storage", tmp_path / name)

    with Cluster(tmp_path / "source", release, settings) as source:
        source.start()
        with PdClient(source.pd) as pd:
            if oldest_version(pd.stores()) < (8, 5, 8):
                pytest.skip("earlier releases get transactions")
        with source.sql() as sql:
            sql.run("CREATE DATABASE old")
            for name, columns in _TABLES.items():
                sql.run(f"CREATE TABLE old.{name} {columns}")
                sql.insert(f"old.{name}", [(n, n, "x" * (n % 400)) for n in range(1, 801)])
            back_up("old")
            sql.run("DROP DATABASE old")
            br(source, "log", "start", "--task-name", "pitr", *url)
            early = bkctl(*restore("early"))
            assert {each["copied_to"] for each in early["tables"]} == {"log backup task 'pitr'"}
            (old_files,) = log.glob("v1/ext_backups/*/sst_files")
            cut = sql.truth(database="early").ts
            sql.run("DROP DATABASE early")
            br(source, "backup", "full", "-s", base)
            back_up("base")
            base_ts = sql.tso()
            for ending, options in (("extbackupmeta", ()), ("_1", ("--resume",))):
                killed = _KILL.format(ending=ending)
                run_bkctl(*restore("shop"), *options, patch=killed, exit_code=-signal.SIGKILL)
            report = bkctl(*restore("shop"), "--resume")
            assert {each["copied_to"] for each in report["tables"]} == {"log backup task 'pitr'"}
            for name in _TABLES:
                sql.run(f"UPDATE shop.{name} SET k = -k WHERE id < 50 OR id > 780")
                sql.run(f"DELETE FROM shop.{name} WHERE id BETWEEN 250 AND 270")
            truth = sql.truth(database="shop")
        source.wait_for("the log's checkpoint", lambda: log_checkpoint(log) > truth.ts)
        assert [*log.glob("v1/*LOCK*"), *log.glob("v1/*probe*")] == []
        br(source, "log", "stop", "--task-name", "pitr")
        br(source, "log", "truncate", *url, "--until", cut, "--clean-up-compactions", "-y")
        assert [*old_files.iterdir()] == []
    return tmp_path, base_ts, truth


def compact(release, log, start_ts, end_ts):
    encode = release.program("br"), "operator", "base64ify", "-s", f"local://{log}"
    storage = subprocess.check_output([*encode, "--log-file", log.parent / "br.log"], text=True)
    words = "--from", str(start_ts), "--until", str(end_ts), "--minimal-compaction-size", "0"
    # The command starts a status server.
    (config := log.parent / "ctl.toml").write_text('server.status-addr = "127.0.0.1:0"\n')
    program = release.program("tikv-ctl"), "--config", config, "compact-log-backup"
    subprocess.run([*program, *words, "--storage-base64", storage.split()[-1]], check=True)
    assert [*log.glob("v1/compactions/*/outputs/*.sst")]


@pytest.mark.parametrize("is_compacted", [False, True])
def test_the_log_has_the_ingested_rows(recorded, release, tmp_path, is_compacted):
    home, base_ts, truth = recorded
    log = shutil.copytree(home / "log", tmp_path / "log")
    if is_compacted:
        compact(release, log, base_ts, truth.ts)
    with Cluster(tmp_path / "target", release, Settings()) as target:
        target.start()
        places = "-s", f"local://{log}", "--full-backup-storage", f"local://{home / 'br'}"
        br(target, "restore", "point", *places, "--restored-ts", truth.ts)
        with target.sql() as sql:
            sql.assert_restored(truth)
    assert_exports(truth, "--storage", home / "base", "--log", log, "--at", truth.ts)
