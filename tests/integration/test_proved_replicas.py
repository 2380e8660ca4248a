"""Backups that read no Raft log are exact, also with lagging replicas and copies of a store."""

import json
import random
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.faults import CAN_PARTITION, move_leaders, needs_firewall
from tests.integration.hosts import hosts_of
from tests.integration.tools import assert_checksums, bkctl, run_bkctl

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("plaintext")]

VICTIM = "tikv1"
TIKV = """
    raftstore.raft-base-tick-interval = "500ms"
    raftstore.raft-store-max-leader-lease = "4s"
    raftstore.pd-heartbeat-tick-interval = "10s"
    rocksdb.defaultcf.write-buffer-size = "128MB"
    rocksdb.writecf.write-buffer-size = "128MB"
    coprocessor.region-split-size = "96MB"
    coprocessor.region-max-size = "144MB"
"""
WITHOUT_INDEX_CHECK = """
from bkctl.clients import region_targets
target = region_targets.RegionTarget
region_targets.RegionTarget = lambda *fields: target(*fields[:-1], 0)
"""
KEYS = 10**9
rng, numbers = random.Random(1), count()


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    settings = Settings(stores=3, encrypted=True, own_groups=CAN_PARTITION, tikv=TIKV)
    with Cluster(tmp_path_factory.mktemp("cluster"), release, settings) as cluster:
        workload.prepare(cluster)
        assert cluster.tell_pd("config", {"leader-schedule-limit": 0})
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE live")
            for table in ("busy", "indexed"):
                sql.run(f"CREATE TABLE live.{table} (id INT PRIMARY KEY, note VARCHAR(400))")
            sql.insert("live.indexed", [(n, f"note {n}") for n in range(300)])
            sql.run(f"SPLIT TABLE live.busy BETWEEN (0) AND ({KEYS}) REGIONS 6")
        yield cluster


def write(sql):
    """Commit one transaction each with 2PC, async commit and 1PC."""
    for is_async, rows in ((0, 3), (1, 3), (1, 1)):
        sql.run(f"SET tidb_enable_async_commit = {is_async}, tidb_enable_1pc = {int(rows == 1)}")
        keys = (rng.randrange(0, KEYS, KEYS // 500) for _ in range(rows))
        values = (f"({key}, '{next(numbers):0{rng.choice((9, 300))}}')" for key in keys)
        sql.run(f"REPLACE INTO live.busy VALUES {', '.join(values)}")


@contextmanager
def repeating(cluster, step, pause=0.2):
    """Run `step` once, and then repeatedly in the background."""
    stop = threading.Event()

    def run():
        while not stop.wait(pause):
            step(sql)

    with cluster.sql() as sql, ThreadPoolExecutor() as pool:
        step(sql)
        running = pool.submit(run)
        try:
            yield
        finally:
            stop.set()
        running.result()


def options(cluster, storage, *, flush=True):
    how = ["--filter", "live.*", "--incremental", "--priority", "normal", *["--flush"] * flush]
    return ["--pd", cluster.pd, "--storage", storage, *how]


def check(cluster, storage, report):
    """Compare a backup with TiDB's answers, and return the number of proved stores."""
    with cluster.sql() as sql:
        assert_checksums(sql.truth(report["end_ts"], "live"), storage)
    return sum(each.count(",") for each in report["notes"] if each.startswith("no Raft log"))


def back_up(cluster, storage, *source):
    report = bkctl("backup", *(source or cluster.db_options), *options(cluster, storage))
    return check(cluster, storage, report)


def busy_regions(sql):
    return [int(row[0]) for row in sql.run("SHOW TABLE live.busy REGIONS")]


def test_only_a_real_backup_has_a_large_wal_flushed(cluster, tmp_path):
    def wal_sizes():
        return [sum(e.stat().st_size for e in s.glob("db/*.log")) >> 20 for s in cluster.stores]

    cluster.start()
    with cluster.sql() as sql:
        sql.run("CREATE TABLE shop.filler (body LONGBLOB)")
        while min(wal_sizes()) < 70:
            sql.run("INSERT INTO shop.filler VALUES (REPEAT('x', 2000000))")
    run_bkctl("ranges", *cluster.db_options, "--pd", cluster.pd, "--priority", "normal", "--flush")
    run_bkctl("backup", *cluster.db_options, *options(cluster, tmp_path, flush=False))
    assert min(wal_sizes()) >= 70
    with repeating(cluster, write):
        assert back_up(cluster, tmp_path) == 3
    assert max(wal_sizes()) < 5


def test_each_kind_of_source(cluster, tmp_path):
    def take_part(store):
        return bkctl("backup", "--part", "--db", store, *options(cluster, tmp_path))

    with repeating(cluster, write):
        assert back_up(cluster, tmp_path) == 3
        with hosts_of(cluster) as (_, topology):
            assert back_up(cluster, tmp_path, *topology) == 3
        with ThreadPoolExecutor() as pool:
            reports = list(pool.map(take_part, cluster.stores))
        assert max(check(cluster, tmp_path, {"notes": [], **each}) for each in reports) == 3


def test_a_copy_is_not_taken_for_the_running_store(cluster, tmp_path):
    cluster.send_signal(VICTIM, signal.SIGSTOP)
    try:
        copy = shutil.copytree(cluster.stores[0], tmp_path / "copy")
    finally:
        cluster.send_signal(VICTIM, signal.SIGCONT)
    with repeating(cluster, write):
        assert back_up(cluster, tmp_path / "backups", "--db", copy, *cluster.db_options[2:]) == 2


@needs_firewall
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_isolated_store(cluster, tmp_path, role):
    cluster.start()
    move_leaders(cluster, "tikv2")
    if role == "leader":
        with cluster.sql() as sql:
            move_leaders(cluster, VICTIM, busy_regions(sql))
    with cluster.partition(VICTIM), repeating(cluster, write):
        assert back_up(cluster, tmp_path / "proved") == 3
        words = ["backup", *cluster.db_options, *options(cluster, tmp_path / "trusted"), "--json"]
        # TiKV's checksums would reveal the stale replica too.
        done = run_bkctl(*words, "--confirm", "none", patch=WITHOUT_INDEX_CHECK)
        with pytest.raises(AssertionError, match="checksums differ"):
            check(cluster, tmp_path / "trusted", json.loads(done.stdout))


def test_hibernated_regions(cluster, tmp_path):
    metric = r'tikv_raftstore_hibernated_peer_state\{state="hibernated'
    with cluster.sql() as sql:
        write(sql)
    most = 2 * cluster.ask_pd("regions")["count"]
    cluster.wait_for("hibernation", lambda: cluster.tikv_metric(metric) > most)
    assert back_up(cluster, tmp_path) == 3


def test_only_the_regions_of_a_selected_table_are_asked_about(cluster, tmp_path):
    counting = """
import sys
from bkctl.clients.region_targets import RegionPoll
start = RegionPoll.__init__
RegionPoll.__init__ = lambda *given, **how: print("asked", file=sys.stderr) or start(*given, **how)
"""
    how = (
        *cluster.db_options,
        "--pd",
        cluster.pd,
        "--filter",
        "live.indexed",
        "--priority",
        "normal",
    )
    for command in (
        ["ranges"],
        ["backup", "--storage", tmp_path / "b"],
        ["export", "--to", tmp_path / "e"],
    ):
        assert 0 < run_bkctl(*command, *how, patch=counting).stderr.count("asked") <= 4


def test_ingested_indexes(cluster, tmp_path):
    def add_index(sql):
        sql.run(f"ALTER TABLE live.indexed ADD INDEX i{next(numbers)} (note)")

    with repeating(cluster, write), cluster.sql() as sql:
        add_index(sql)
        assert back_up(cluster, tmp_path)
