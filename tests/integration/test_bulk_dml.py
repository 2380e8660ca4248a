"""Backups neither roll back a running bulk DML, nor wait for one whose TiDB has died.

A bulk DML writes its locks with a TTL of 20 s, which counts from its start. If it first flushes
later than that, its locks look expired until its first heartbeat, 10 s after the flush. Any SQL
reader would then roll it back, so the tests do not read the table before the statement has ended.
"""

import signal
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto.kvrpcpb_pb2 import ScanLockRequest
from bkctl.codec.tso import physical_ms
from bkctl.tidb.tablecodec import TablePart
from tests.integration.cluster import Cluster, Settings
from tests.integration.sql import DATABASE
from tests.integration.tools import assert_backup_equals, bkctl

pytestmark = pytest.mark.cluster

# TiDB flushes when it has buffered 10,000 keys and 16 MiB.
ROWS, ROW_BYTES = 30_000, 1000
FIRST_PAUSE_SECONDS = 25


class BulkInsert:
    """A bulk INSERT that pauses at its first row, and at its last row until it is released."""

    def __init__(self, cluster, stores):
        self.cluster, self.stores = cluster, stores
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_gc_life_time = '24h'")
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            sql.run(f"CREATE DATABASE {DATABASE}")
            sql.run(f"CREATE TABLE {DATABASE}.numbers (id INT PRIMARY KEY)")
            sql.run(f"CREATE TABLE {DATABASE}.copies (id INT PRIMARY KEY, note TEXT)")
            sql.insert(f"{DATABASE}.numbers", [(id,) for id in range(1, ROWS + 1)])
            sql.insert(f"{DATABASE}.copies", [(0, "old")])
            self.rows = TablePart(sql.truth().tables["copies"].ids[0])

    def run(self):
        with self.cluster.sql() as sql:
            sql.run("SET tidb_dml_type = 'bulk'")
            # TiDB must evaluate the rows in order, and only the branch that applies to each.
            sql.run("SET tidb_projection_concurrency = 0, tidb_enable_vectorized_expression = OFF")
            sql.run(
                f"INSERT INTO {DATABASE}.copies SELECT id, CONCAT(REPEAT('x', {ROW_BYTES}), CASE id"
                f" WHEN 1 THEN SLEEP({FIRST_PAUSE_SECONDS})"
                f" WHEN {ROWS} THEN GET_LOCK(CONCAT('row ', id), 3600) ELSE 0 END)"
                f" FROM (SELECT id FROM {DATABASE}.numbers ORDER BY id LIMIT {ROWS}) AS numbers"
            )

    def primary_lock(self):
        """Return the lock on the first new row, or None. Unlike a read, this resolves no lock."""
        request = ScanLockRequest(
            start_key=self.rows.prefix,
            end_key=self.rows.end,
            max_version=self.stores.pd.tso(),
            limit=1,
        )
        answer, _ = self.stores.scan(lambda store: store.tikv.KvScanLock, request)
        return next((lock for lock in answer.locks if lock.key == lock.primary_lock), None)

    def wait_for_flush(self, running):
        """Wait for the first flush, and check that it is a bulk DML's and looks expired."""
        self.cluster.wait_for("the first flush", lambda: running.done() or self.primary_lock())
        assert not running.done(), running.result()
        lock = self.primary_lock()
        assert lock.txn_size == 2**64 - 1
        assert self.has_expired(lock)
        return lock

    def has_expired(self, lock):
        return physical_ms(lock.lock_version) + lock.lock_ttl < physical_ms(self.stores.pd.tso())


@pytest.fixture
def insert(release, tmp_path):
    if release.version < (8, 1):
        pytest.skip("needs a release with bulk DML")
    with Cluster(tmp_path / "cluster", release, Settings()) as cluster:
        cluster.start()
        with PdClient(cluster.pd) as pd:
            yield BulkInsert(cluster, StoreClient(pd))


def back_up(cluster, storage):
    source = [*cluster.db_options, "--pd", cluster.pd]
    options = ["--incremental", "--priority", "normal", "--wait-locks", "1m"]
    return bkctl("backup", *source, "--storage", storage, *options)


def assert_backups_equal_sql(cluster, storage, reports, counts):
    with cluster.sql() as sql:
        for report, count in zip(reports, counts, strict=True):
            truth = sql.truth(report["end_ts"])
            assert len(truth.tables["copies"].rows) == count
            assert_backup_equals(truth, storage, report["name"])


def test_a_bulk_dml_with_a_late_first_flush_commits_beside_ten_backups(insert, tmp_path):
    cluster, storage = insert.cluster, tmp_path / "backups"
    with ThreadPoolExecutor(1) as pool, cluster.sql() as gate:
        assert gate.number(f"SELECT GET_LOCK('row {ROWS}', 0)") == 1
        running = pool.submit(insert.run)
        first = insert.wait_for_flush(running)
        # A stopped TiDB sends no heartbeat, so the first backup is sure to meet the expired TTL.
        cluster.send_signal("tidb", signal.SIGSTOP)
        try:
            reports = [back_up(cluster, storage)]
            assert insert.primary_lock().lock_ttl == first.lock_ttl
        finally:
            cluster.send_signal("tidb", signal.SIGCONT)
        reports += [back_up(cluster, storage) for _ in range(9)]
        assert not running.done(), running.result()
        gate.run(f"SELECT RELEASE_LOCK('row {ROWS}')")
        running.result()
    reports.append(back_up(cluster, storage))
    assert_backups_equal_sql(cluster, storage, reports, [1] * 10 + [1 + ROWS])


@pytest.mark.parametrize("has_heartbeat", [False, True])
def test_a_dead_bulk_dml_does_not_block_backups(insert, tmp_path, has_heartbeat):
    cluster, storage = insert.cluster, tmp_path / "backups"
    with ThreadPoolExecutor(1) as pool, cluster.sql() as gate:
        assert gate.number(f"SELECT GET_LOCK('row {ROWS}', 0)") == 1
        running = pool.submit(insert.run)
        first = insert.wait_for_flush(running)
        if has_heartbeat:
            cluster.wait_for("a heartbeat", lambda: insert.primary_lock().lock_ttl > first.lock_ttl)
        cluster.kill(["tidb"])
        assert isinstance(running.exception(), pymysql.OperationalError)
    cluster.wait_for("the end of the TTL", lambda: insert.has_expired(insert.primary_lock()))
    reports = [back_up(cluster, storage) for _ in range(3)]
    assert insert.primary_lock().min_commit_ts > reports[-1]["end_ts"]
    cluster.start()
    assert_backups_equal_sql(cluster, storage, reports, [1] * 3)
