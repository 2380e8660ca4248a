"""Test that `bkctl backup --resolve-locks --pd` resolves the locks of abandoned transactions."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.support.console import bkctl
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR, draw_orphans, expected
from tests.support.fake_cluster.read_back import backup_of, pairs_in
from tests.support.fake_cluster.records import MAX_TS, Lock
from tests.support.fake_cluster.transactions import Ending, flushed_lock

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

KINDS = {
    "prewritten",
    "pessimistic",
    "without a primary",
    "committed in part",
    "rolled back in part",
    "async commit",
    "async commit in part",
}


def test_abandoned_locks_are_resolved_and_the_backup_is_exact(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, bounds=[b"A", b"d"]) as cluster:
        orphans = draw_orphans(random.Random(0), cluster.now() - HOUR, 40)
        orphans = [orphan for orphan in orphans if not orphan.is_alive]
        assert {orphan.kind for orphan in orphans} == KINDS
        for orphan in orphans:
            orphan.leave_in(cluster)
        done = backup_of(cluster, "b", "--resolve-locks", "--pd", cluster.pd_address)
        assert (done.returncode, done.stdout.count("published")) == (0, 1), done.stderr
        assert "transactions abandoned by clients" in done.stderr
        assert pairs_in(tmp_path / "r" / "b") == expected(orphans, MAX_TS) == cluster.contents()


def test_an_active_transaction_is_left_alone(tmp_path: Path) -> None:
    tls = make_certificates(tmp_path / "tls")
    options = ("--ca", tls.ca, "--cert", tls.cert, "--key", tls.key)
    with Cluster(tmp_path, stores=1, tls=tls) as cluster:
        held = Lock("P", b"k", cluster.now(), ttl=600_000, short_value=b"v")
        cluster.lock(b"k", held)
        alone = backup_of(cluster, "a", "--resolve-locks")
        assert alone.returncode == 4
        assert "--pd" in alone.stderr
        asked = backup_of(
            cluster,
            "b",
            "--resolve-locks",
            "--pd",
            cluster.pd_address,
            "--wait-locks",
            "0s",
            *options,
        )
        assert asked.returncode == 4
        assert "its transaction is alive" in asked.stderr
        assert cluster.locks() == {b"k": held}


def test_pd_alone_gives_the_timestamp_and_bypasses_a_running_transaction(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.advance(30)
        start_ts = cluster.now()
        cluster.commit(b"a", start_ts - 2, start_ts - 1, b"old")
        held = Lock("P", b"k", start_ts, 600_000, b"new", min_commit_ts=start_ts + 1)
        for key in (b"a", b"k"):
            cluster.lock(key, held)
        source = ("--db", cluster.store_path(1), "--region-map", "store", "--jobs", 1)
        target = ("--storage", tmp_path / "r", "--name", "b", "--json")
        done = bkctl("backup", *source, *target, "--pd", cluster.pd_address)
        assert done.code == 0, done.stderr
        assert start_ts < done.document["end_ts"] < cluster.locks()[b"k"].min_commit_ts
        assert done.document["decided_locks"] == []
        assert pairs_in(tmp_path / "r" / "b") == {b"a": b"old"}


def test_backups_pass_a_bulk_dml_without_heartbeats_until_it_commits(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, bounds=[b"m"]) as cluster:
        start_ts = cluster.now() - HOUR
        cluster.commit(b"a", start_ts - 2, start_ts - 1, b"old")
        lock = flushed_lock(b"z", start_ts, b"new")

        def back_up(name: str) -> dict[bytes, bytes]:
            source = ("--db", cluster.store_path(1), "--region-map", "store", "--jobs", 1)
            target = ("--storage", tmp_path / "r", "--name", name, "--wait-locks", "20s")
            done = bkctl("backup", *source, *target, "--pd", cluster.pd_address)
            assert (done.code, "abandoned" in done.stderr) == (0, False), done.stderr
            return pairs_in(tmp_path / "r" / name)

        cluster.lock(b"a", lock)
        assert back_up("before-the-primary") == {b"a": b"old"}
        cluster.lock(b"z", lock)
        assert back_up("before-the-heartbeat") == {b"a": b"old"}
        with cluster.state.lock:
            ending = Ending(cluster.state.stores[1].data, start_ts)
            ending.commit(b"z", cluster.now())
            cluster.state.write(cluster.regions[1], ending.changes)
        assert back_up("after-the-commit") == {b"a": b"new", b"z": b"new"}
