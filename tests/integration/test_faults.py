"""No server dies, and no result is wrong, if a fault begins at a random moment of a command.

The cluster requires mutual TLS with `cert-allowed-cn`. `BKCTL_CLUSTER_ROUNDS` is the number of
backups, and ten times that of restores and undos. With `-s`, each round prints its outcome.
"""

import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count

import pymysql
import pytest

from tests.integration.cluster import PANICS, Cluster, Settings
from tests.integration.faults import FAULTS, needs_firewall, watch
from tests.integration.hosts import hosts_of
from tests.integration.tools import assert_checksums, run_bkctl
from tests.integration.workload import changing_schemas

pytestmark = [pytest.mark.cluster, needs_firewall]

ROUNDS = int(os.environ.get("BKCTL_CLUSTER_ROUNDS", len(FAULTS)))
WRITING_ROUNDS = max(2, ROUNDS // 10)
# Their number has no common factor with that of the faults, so all combinations occur.
MODES = "local", "topology", "flush", "part", "local"
ANY_WAL_IS_LARGE = "from bkctl.source import prover\nprover._LARGE_WAL = 0"
KEYS = 10**9
numbers, durations = count(), {}


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    settings = Settings(stores=3, pds=3, tls=True, own_groups=True, tikv=PANICS)
    with Cluster(tmp_path_factory.mktemp("faults"), release, settings) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            for name in ("quiet", "live"):
                sql.run(f"CREATE DATABASE {name}")
                sql.run(f"CREATE TABLE {name}.notes (id INT PRIMARY KEY, n INT, note TEXT)")
                sql.insert(
                    f"{name}.notes", [(n, -1, "x" * 300) for n in range(0, KEYS, KEYS // 500)]
                )
            sql.run(f"SPLIT TABLE live.notes BETWEEN (0) AND ({KEYS}) REGIONS 10")
            query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
            cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))
            # After ten minutes, GC then removes old versions and dropped tables all the time.
            sql.run("REPLACE INTO mysql.tidb VALUES ('tikv_gc_run_interval', '1m0s', '')")
        yield cluster


@pytest.fixture(scope="module")
def topology(cluster):
    with hosts_of(cluster) as (_, options):
        yield options


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    return tmp_path_factory.mktemp("repository")


@pytest.fixture(scope="module")
def ddl(cluster):
    with changing_schemas(cluster) as done:
        yield done


@contextmanager
def writing(cluster, seed):
    """Write with 2PC, async commit and 1PC; yield a list of (commit timestamp, row ID, number)."""
    stop, rng, acknowledged = threading.Event(), random.Random(seed), []

    def write(sql):
        is_async, rows = rng.choice(((0, 3), (1, 3), (1, 1)))
        sql.run(f"SET tidb_enable_async_commit = {is_async}, tidb_enable_1pc = {int(rows == 1)}")
        ids, n = rng.sample(range(0, KEYS, KEYS // 2000), rows), next(numbers)
        values = ", ".join(f"({id}, {n}, '{n:0{rng.choice((9, 300))}}')" for id in ids)
        sql.run(f"REPLACE INTO live.notes VALUES {values}")
        commit_ts = json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["commit_ts"]
        acknowledged.extend((commit_ts, id, n) for id in ids)

    def run():
        while not stop.is_set():
            # A fault can fail a transaction, which is then not acknowledged.
            with suppress(pymysql.MySQLError), cluster.sql() as sql:
                while not stop.wait(0.1):
                    write(sql)

    with ThreadPoolExecutor() as pool:
        running = pool.submit(run)
        try:
            cluster.wait_for("the first write", lambda: acknowledged or running.done())
            yield acknowledged
        finally:
            stop.set()
        running.result()


def disturbed(cluster, kind, number, commands):
    """Run commands at once; return their results, and whether the fault began before their end."""
    rng, fault = random.Random(f"{kind} {number}"), FAULTS[number % len(FAULTS)]
    started_at, seconds = time.monotonic(), 30 ** rng.random()
    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(each, exit_code=None) for each in commands]
        # The moment is drawn from the time of the fastest run so far.
        delay, earlier = (
            rng.uniform(0, min(durations.get(kind, [3]))),
            durations.setdefault(kind, []),
        )
        runs[0].add_done_callback(lambda _: earlier.append(time.monotonic() - started_at))
        watch(cluster, delay, runs[0].done)
        if is_hit := not runs[0].done():
            fault(cluster, rng, seconds)
        results = [each.result() for each in runs]
    cluster.start()
    assert not any("Traceback" in each.stderr for each in results)
    codes = [each.returncode for each in results]
    if is_hit:
        print(
            f"ROUND {number} {kind}: {fault.__name__} at {delay:.1f} s for {seconds:.0f} s: {codes}"
        )
    return results, is_hit


def backup_commands(cluster, mode, topology, repository, compares_all):
    how = "--storage", repository, "--incremental", "--full-every", "3m", "--priority", "normal"
    how += ("--confirm", "all") * compares_all
    backup = partial(run_bkctl, "backup", *cluster.pd_options, *how, "--jobs", 1, "--json")
    return {
        "local": [partial(backup, *cluster.db_options)],
        "topology": [partial(backup, *topology)],
        "flush": [partial(backup, *cluster.db_options, "--flush", patch=ANY_WAL_IS_LARGE)],
        "part": [partial(backup, "--part", "--wait", "2m", "--db", e) for e in cluster.stores],
    }[mode]


def assert_exact(cluster, backup, acknowledged):
    report = json.loads((backup / "report.json").read_text())
    print("NOTES", [e for e in report.get("notes", ()) if "Raft" in e or "flush" in e])
    print("CONFIRMATION", json.dumps(report["confirmation"]))
    with cluster.sql() as sql:
        truth = sql.truth(report["end_ts"], "live")
    assert_checksums(truth, backup.parent, backup.name)
    saved = {int(id): int(n) for id, n, _ in truth.tables["notes"].rows}
    for commit_ts, id, n in acknowledged:
        assert (saved.get(id, -1) >= n) == (commit_ts <= report["end_ts"])


@pytest.mark.parametrize("number", range(ROUNDS))
def test_nightly_backup(cluster, topology, repository, ddl, number):
    mode, is_hit = MODES[number % len(MODES)], False
    commands = backup_commands(cluster, mode, topology, repository, number % 3 == 0)
    while not is_hit:
        before = set(repository.glob("*/backupmeta"))
        with writing(cluster, number) as acknowledged:
            results, is_hit = disturbed(cluster, mode, number, commands)
        # One fault leaves every Region a quorum, so a refusal would be needless.
        assert not any(each.returncode for each in results)
        print("DDL", dict(ddl))
        assert not any("warning: the backup differ" in each.stderr for each in results)
        (published,) = set(repository.glob("*/backupmeta")) - before
        assert_exact(cluster, published.parent, acknowledged)


@pytest.fixture(scope="module")
def quiet_backup(cluster, tmp_path_factory):
    storage = tmp_path_factory.mktemp("quiet")
    how = "--storage", storage, "--filter", "quiet.*", "--priority", "normal"
    run_bkctl("backup", *cluster.db_options, *cluster.pd_options, *how)
    with cluster.sql() as sql:
        return storage, sql.truth(database="quiet")


@pytest.mark.parametrize("number", range(WRITING_ROUNDS))
def test_restore(cluster, quiet_backup, number):
    (storage, truth), is_hit = quiet_backup, False
    while not is_hit:
        copy = f"copy{next(numbers)}"
        how = "--tidb", cluster.tidb, "--filter", "quiet.*", "--rename", f"quiet={copy}"
        restore = partial(run_bkctl, "restore", "--storage", storage, *cluster.pd_options, *how)
        (done,), is_hit = disturbed(cluster, "restore", number, [restore])
        if done.returncode:
            restore(*["--resume"] * ("--resume" in done.stderr))
        with cluster.sql() as sql:
            sql.assert_restored(truth, copy)


@pytest.mark.parametrize("number", range(WRITING_ROUNDS))
def test_undo(cluster, number):
    is_hit, rows = False, "SELECT * FROM live.notes ORDER BY id"
    stores = [*cluster.db_options, "--priority", "normal"] if number % 2 else []
    while not is_hit:
        with cluster.sql() as sql:
            before = sql.run(rows)
            sql.run("DELETE FROM live.notes ORDER BY CRC32(id) LIMIT 40")
            txn = json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]
        how = "--txn", txn, "--tidb", cluster.tidb, "--apply"
        undo = partial(run_bkctl, "undo", *stores, *cluster.pd_options, *how)
        (done,), is_hit = disturbed(cluster, "undo", number + 2, [undo])
        if done.returncode:
            undo()
        with cluster.sql() as sql:
            assert sql.run(rows) == before


def test_the_raft_logs_are_read_if_the_stores_refuse_the_certificate(cluster, tmp_path):
    stranger = "--cert", cluster.tls.cert.with_name("stranger.pem")
    words = "backup", *cluster.db_options, *cluster.pd_options, *stranger, "--storage", tmp_path
    done = run_bkctl(*words, "--raw", "--end-key", "00", "--priority", "normal", exit_code=None)
    if done.returncode != 2:  # Only some releases of PD check the name themselves.
        assert (done.returncode, done.stderr.count("UNAUTHENTICATED")) == (0, 3)
    assert "no Raft log was read" not in done.stderr
