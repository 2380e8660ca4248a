"""A real TiKV's checksums expose planted bugs, and flashbacks and GC fences lose no rows."""

import json
import random
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pymysql
import pytest

from bkctl.clients.etcd.keys import is_importing
from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2 as kv
from tests.integration.cluster import PANICS, Cluster, Settings
from tests.integration.faults import watch
from tests.integration.hosts import hosts_of
from tests.integration.maintenance import compact
from tests.integration.tools import assert_checksums, bkctl, run_bkctl
from tests.support.planted_bugs import BUGS, OF_INCREMENTAL_BACKUPS, RARE_BUGS, plant

pytestmark = pytest.mark.cluster

TABLES, ROWS = {"orders": 100, "items": 100, "notes": 600}, 12_000
LARGE_REGIONS = 'coprocessor.region-split-size = "96MB"\ncoprocessor.region-max-size = "144MB"'
rng = random.Random(1)


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    settings = Settings(stores=3, tikv=f"{PANICS}\n{LARGE_REGIONS}")
    with Cluster(tmp_path_factory.mktemp("confirm"), release, settings) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            sql.run("CREATE DATABASE shop")
            for name, size in TABLES.items():
                sql.run(f"CREATE TABLE shop.{name} (id INT PRIMARY KEY, note BLOB)")
                sql.insert(f"shop.{name}", [(n, rng.randbytes(size)) for n in range(ROWS)])
            query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
            cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))
        compact(cluster)
        yield cluster


def work_for_a_day(cluster):
    """Update, delete or lock 1% of the rows."""
    with cluster.sql() as sql:
        for name, size in TABLES.items():
            updated, deleted, locked = (rng.sample(range(ROWS), ROWS // 300) for _ in range(3))
            sql.run("BEGIN PESSIMISTIC")
            sql.run(f"UPDATE shop.{name} SET note = RANDOM_BYTES({size}) WHERE id IN %s", updated)
            sql.run(f"DELETE FROM shop.{name} WHERE id IN %s", deleted)
            sql.run(f"SELECT id FROM shop.{name} WHERE id IN %s FOR UPDATE", locked)
            sql.run("COMMIT")


def assert_exact(cluster, repository):
    report = json.loads(max(repository.glob("*/report.json")).read_text())
    with cluster.sql() as sql:
        assert_checksums(sql.truth(report["end_ts"]), repository)


WITH_A_TENTH_OF_THE_CHECKSUMS = """
from bkctl.confirm import early, run
early.EarlyChecksums.add = lambda self, keys: None
run.next_pieces = lambda *given, usual=run.next_pieces: usual(*given[:2], given[2] / 10)
"""


@pytest.mark.parametrize("bug", BUGS | RARE_BUGS)
def test_the_cron_line_notices_a_planted_bug(cluster, tmp_path, monkeypatch, bug):
    repository = tmp_path / "repo"
    line = "--storage", repository, "--incremental", "--full-every", "7d", "--warnings-only"
    monkeypatch.setenv("PYTHONPATH", path := plant(bug, tmp_path / "bug")["PYTHONPATH"])
    with hosts_of(cluster, from_source=True) as (hosts, topology):
        script = hosts.program.read_text()
        hosts.program.write_text(script.replace("\n", f"\nPYTHONPATH={path}:$PYTHONPATH\n", 1))
        words = "backup", *topology, *cluster.pd_options, *line
        patch = WITH_A_TENTH_OF_THE_CHECKSUMS * (bug in RARE_BUGS)
        for night in range(3 if bug in OF_INCREMENTAL_BACKUPS else 1 + ("updates" in bug)):
            work_for_a_day(cluster)
            done = run_bkctl(*words, exit_code=None, patch=patch)
            if "from TiKV's checksums" in done.stderr:
                print(f"NOTICED {bug} in night {night + 1}, with exit code {done.returncode}")
                break
        assert "from TiKV's checksums" in done.stderr
        (tmp_path / "bug/sitecustomize.py").unlink()
        run_bkctl("status", "--storage", repository, exit_code=done.returncode)
        if done.returncode:
            run_bkctl(*words)
            run_bkctl("status", "--storage", repository)
    assert_exact(cluster, repository)


def test_a_backup_during_a_flashback_has_none_of_the_undone_rows(cluster, tmp_path):
    def is_rewriting():
        with suppress(pymysql.MySQLError), cluster.sql() as sql:  # The flashback ends sessions.
            return b"write reorganization" in sql.run("ADMIN SHOW DDL JOBS 1")[0]

    with cluster.sql() as sql, ThreadPoolExecutor() as pool:
        sql.run("CREATE TABLE shop.undone (id INT PRIMARY KEY, note BLOB)")
        # TiDB refuses a time at which a DDL job was queued, and it compares only milliseconds.
        jobs = "SELECT 1 FROM mysql.tidb_ddl_job AS OF TIMESTAMP NOW(3) - INTERVAL 1 SECOND"
        ended_at = sql.tso()
        cluster.wait_for(
            "the end of the DDL job",
            lambda: sql.tso() - ended_at > 1000 << 18 and not sql.run(jobs),
        )
        ts = sql.tso()
        sql.insert("shop.undone", [(n, rng.randbytes(200)) for n in range(60_000)])
        flashback = pool.submit(sql.run, f"FLASHBACK CLUSTER TO TSO {ts}")
        cluster.wait_for("the flashback", lambda: flashback.done() or is_rewriting())
        how = "--storage", tmp_path, "--jobs", 2, "--priority", "normal", "--confirm", "none"
        bkctl("backup", *cluster.db_options, *cluster.pd_options, *how)
        flashback.result()
    assert_exact(cluster, tmp_path)


AFTER_THE_IMPORT = """
import os, time
from bkctl.confirm import run

def confirm(*args, usual=run.confirm):
    while not os.path.exists({flag!r}):
        time.sleep(0.2)
    return usual(*args)

run.confirm = confirm
"""


def test_an_import_that_ends_after_the_snapshots_raises_no_alarm(release, tmp_path):
    if release.version < (7, 5):
        pytest.skip("needs IMPORT INTO")
    rows, flag = tmp_path / "rows.csv", tmp_path / "imported"
    rows.write_text("".join(f"{n},{n:0300}\n" for n in range(10_000)))
    with Cluster(tmp_path / "cluster", release, Settings(tikv=PANICS)) as own:
        own.start()

        def back_up(name, *options):
            how = "--storage", tmp_path / name, "--priority", "normal", "--json", *options
            patch = AFTER_THE_IMPORT.format(flag=str(flag))
            return run_bkctl("backup", *own.db_options, *own.pd_options, *how, patch=patch)

        with own.sql() as sql, PdClient(own.pd) as pd, ThreadPoolExecutor() as pool:
            sql.run("CREATE TABLE test.imported (id INT PRIMARY KEY, note TEXT)")
            slowly = "WITH thread = 1, max_write_speed = '80KiB'"
            running = pool.submit(sql.run, f"IMPORT INTO test.imported FROM '{rows}' {slowly}")
            running.add_done_callback(lambda _: flag.touch())
            own.wait_for("the import", lambda: running.done() or is_importing(pd))
            watch(own, 5)  # The import takes its timestamp.
            runs = pool.submit(back_up, "whole"), pool.submit(back_up, "part", "--part")
            running.result()
            whole, part = (json.loads(each.result().stdout)["confirmation"] for each in runs)
    assert (whole["share"], whole["repaired"], "import" in part["reason"]) == (1, 1, True)
    # --part cannot scan again, so its backup stays unconfirmed.
    warnings = [re.findall("warning: .*", each.result().stderr) for each in runs]
    assert [["not fully compared" in line for line in each] for each in warnings] == [[], [True]]


def commit(stores, key, value):
    ts, puts = stores.pd.tso(), [kv.Mutation(key=key, value=value)]
    prewrite = kv.PrewriteRequest(mutations=puts, primary_lock=key, start_version=ts, lock_ttl=9999)
    stores.call(key, lambda store: store.tikv.KvPrewrite, prewrite)
    request = kv.CommitRequest(start_version=ts, keys=[key], commit_version=stores.pd.tso())
    stores.call(key, lambda store: store.tikv.KvCommit, request)
    return request.commit_version


@pytest.mark.parametrize("api_version", [1, 2])
def test_a_row_with_a_later_gc_fence_is_restored(release, tmp_path, api_version):
    settings = Settings(
        tikv="storage.api-version = 2\nstorage.enable-ttl = true" * (api_version - 1)
    )
    key, api = b"x\0\0\0row", api_version & 2
    with Cluster(tmp_path / "old", release, settings) as old:
        old.start(tidb=False)
        with PdClient(old.pd) as pd:
            stores = StoreClient(pd, api)
            first, end_ts, _ = commit(stores, key, b"first"), pd.tso(), commit(stores, key, b"next")
            rollback = kv.CheckTxnStatusRequest(
                primary_key=key, lock_ts=first, current_ts=pd.tso(), rollback_if_not_exist=True
            )
            stores.call(key, lambda store: store.tikv.KvCheckTxnStatus, rollback)
        how = "--storage", tmp_path / "repo", "--end-ts", end_ts
        assert bkctl("backup", *old.db_options, *old.pd_options, *how)["confirmation"]["share"] == 1
    with Cluster(tmp_path / "new", release, settings) as new:
        new.start(tidb=False)
        bkctl("restore", "latest", "--storage", tmp_path / "repo", *new.pd_options)
        with PdClient(new.pd) as pd:
            pages = pages_at(StoreClient(pd, api), pd.tso(), key, key + b"!")
            assert list(pairs_of(pages)) == [(key, b"first")]
