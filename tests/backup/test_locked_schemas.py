"""Test that a transaction lock on TiDB's meta keys is treated like any other lock."""

from __future__ import annotations

import pytest

from bkctl.source import locks as lock_retry
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock
from tests.tidb.stores import opened, pairs_of

pytestmark = pytest.mark.thorough


def test_a_filtered_backup_waits_for_a_lock_on_the_schemas(tmp_path, monkeypatch):
    store, tidb = opened(tmp_path / "store")
    with store:
        table_id = tidb.create_table("test", "orders")["id"]
        tidb.insert(table_id, 1, b"row")
        key = next(key for key in tidb.now.pairs if key.startswith(b"mDB:2"))
        store.must_prewrite_put(key, b"unfinished", key, tidb.ts + 5)
        monkeypatch.setattr(
            lock_retry, "pause_for", lambda *_: store.must_rollback(key, tidb.ts + 5)
        )
        command = ["backup", "--db", tmp_path / "store", "--region-map", "none", "--jobs", 1]
        command += ["--storage", tmp_path / "to", "--name", "b", "--filter", "test.orders"]
        assert bkctl(*command).code == 4
        done = bkctl(*command, "--wait-locks", "1m")
    assert done.code == 0, done.stderr
    assert any(b"row" in value for _, value in pairs_of(tmp_path / "to", "b"))


def test_a_running_transaction_on_the_schemas_is_bypassed(tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        start_ts = cluster.now()
        cluster.lock(b"mDB", Lock("P", b"mDB", start_ts, 600_000, b"v", min_commit_ts=start_ts + 1))
        command = ["backup", "--db", cluster.store_path(1), "--jobs", 1, "--filter", "shop.*"]
        done = bkctl(*command, "--storage", tmp_path / "to", "--pd", cluster.pd_address)
    assert done.code == 2, done.stderr
    assert "shop.*" in done.stderr
