"""Backups and a rescue are exact while foreign key checks hold shared locks on parent rows."""

import json
import shlex
from contextlib import ExitStack

import pytest

from bkctl.clients.kv import locks
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto.kvrpcpb_pb2 import (
    CommitRequest,
    GetRequest,
    Mutation,
    Op,
    PrewriteRequest,
    ScanLockRequest,
)
from bkctl.tidb.tablecodec import TablePart
from tests.integration.cluster import Cluster, Settings
from tests.integration.sql import DATABASE
from tests.integration.tools import assert_backup_equals, back_up_and_check, run_bkctl

pytestmark = pytest.mark.cluster

SHARED, LAST = 600, 700
VARIABLE = "tidb_foreign_key_check_in_shared_lock"


class Shop:
    """A parent table, whose first `SHARED` rows the open transactions of `share` lock."""

    def __init__(self, cluster, stores, sessions):
        self.cluster, self.stores, self._sessions = cluster, stores, sessions
        self._children = 0
        with cluster.sql() as sql:
            if not sql.run(f"SHOW VARIABLES LIKE '{VARIABLE}'"):
                pytest.skip("shared locks need 8.5.6")
            sql.run(f"SET GLOBAL {VARIABLE} = ON")
            sql.run(f"CREATE DATABASE {DATABASE}")
            sql.run(f"USE {DATABASE}")
            sql.run("CREATE TABLE parent (id INT PRIMARY KEY, note TEXT)")
            sql.run(
                "CREATE TABLE child (id INT PRIMARY KEY, parent INT,"
                " FOREIGN KEY (parent) REFERENCES parent (id))"
            )
            sql.insert("parent", [(id, "old") for id in range(1, LAST + 1)])
            self._rows = TablePart(sql.truth().tables["parent"].ids[0]).prefix

    def key(self, id):
        return self._rows + (id + 2**63).to_bytes(8, "big")

    def share(self):
        """Return a session whose open transaction has inserted a child of each shared row."""
        sql = self._sessions.enter_context(self.cluster.sql())
        sql.run("BEGIN PESSIMISTIC")
        rows = [(self._children + id, id) for id in range(1, SHARED + 1)]
        sql.insert(f"{DATABASE}.child", rows)
        self._children += SHARED
        return sql

    def lock_page(self):
        request = ScanLockRequest(
            start_key=self.key(0),
            end_key=self.key(LAST + 1),
            max_version=self.stores.pd.tso(),
            limit=locks._PAGE,
        )
        return self.stores.scan(lambda store: store.tikv.KvScanLock, request)[0].locks

    def abandon_delete(self):
        """Delete the last row as a client that dies after it has committed the first row's key."""
        start_ts, primary = self.stores.pd.tso(), self.key(1)
        old = self._send("KvGet", GetRequest(key=primary, version=start_ts)).value
        changes = [
            Mutation(op=Op.Put, key=primary, value=old),
            Mutation(op=Op.Del, key=self.key(LAST)),
        ]
        request = PrewriteRequest(
            mutations=changes, primary_lock=primary, start_version=start_ts, lock_ttl=1
        )
        assert not self._send("KvPrewrite", request).errors
        request = CommitRequest(
            start_version=start_ts, keys=[primary], commit_version=self.stores.pd.tso()
        )
        assert not self._send("KvCommit", request).HasField("error")

    def _send(self, method, request):
        return self.stores.call(self.key(1), lambda store: getattr(store.tikv, method), request)[0]

    def resolve(self):
        resolver = LockResolver(self.stores, set())
        return resolver.resolve(self.key(0), self.key(LAST + 1), self.stores.pd.tso())


@pytest.fixture
def shop(release, tmp_path):
    with Cluster(tmp_path / "cluster", release, Settings()) as cluster, ExitStack() as sessions:
        cluster.start()
        with PdClient(cluster.pd) as pd:
            yield Shop(cluster, StoreClient(pd), sessions)


def test_a_lock_behind_a_short_page_ends_under_a_shared_primary_key(shop, tmp_path, monkeypatch):
    shop.abandon_delete()
    holders = [shop.share(), shop.share()]
    page = shop.lock_page()
    assert {lock.lock_type for lock in page} == {Op.SharedLock}
    assert len(page) == locks._PAGE // len(holders)

    waiting = shop.resolve()
    assert (waiting.key, waiting.why) == (shop.key(LAST), locks._SHARED_PRIMARY)
    monkeypatch.setattr(locks, "_GRACE_MS", 0)
    assert shop.resolve() is None

    for sql in holders:
        sql.run("COMMIT")
    assert holders[0].number(f"SELECT MAX(id) FROM {DATABASE}.parent") == LAST - 1
    back_up_and_check(shop.cluster, tmp_path / "backups")


def test_backups_and_a_rescue_are_exact_under_shared_locks(shop, tmp_path):
    cluster, storage = shop.cluster, tmp_path / "backups"
    first, second, _third = shop.share(), shop.share(), shop.share()
    back_up_and_check(cluster, storage)
    first.run("COMMIT")
    second.run("ROLLBACK")
    back_up_and_check(cluster, storage)
    shop.share().run("COMMIT")
    with cluster.sql() as sql:
        truth = sql.truth()
    assert len(truth.tables["child"].rows) == 2 * SHARED
    assert {lock.lock_type for lock in shop.lock_page()} == {Op.SharedLock}

    cluster.kill()
    rescued = tmp_path / "rescued"
    done = run_bkctl("doctor", *cluster.db_options, "--storage", rescued, "--json")
    advice = json.loads(done.stdout)
    assert advice["expected_exit_code"] == 0
    run_bkctl(*shlex.split(advice["command"])[1:])
    assert_backup_equals(truth, rescued)
