"""Restores into a cluster with strict TLS or an unsafe release, and a backup beside a DROP."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from bkctl.clients.kv.reading import raw_pages
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.security import Tls
from bkctl.tidb.tablecodec import table_prefix
from tests.integration.cluster import Cluster, Settings
from tests.integration.sql import DATABASE
from tests.integration.tools import assert_backup_equals, bkctl, run_bkctl
from tests.support.running_store import wait_until

pytestmark = pytest.mark.cluster

EVERY_RELEASE_IS_UNSAFE = """
from bkctl.clients import release
release.INGEST_RACE = release.KnownBug((((0, 0, 0), (99, 0, 0)),))
"""


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("hazards"), release, Settings(tls=True)) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run(f"CREATE DATABASE {DATABASE}")
            sql.run(f"CREATE TABLE {DATABASE}.t (id INT PRIMARY KEY, n INT, note TEXT, KEY (n))")
            sql.insert(f"{DATABASE}.t", [(n, n % 7, f"{n:0300}") for n in range(100)])
        yield cluster


@pytest.fixture(scope="module")
def saved(cluster):
    storage = cluster.home / "repository"
    report = bkctl("backup", *cluster.db_options, *cluster.pd_options, "--storage", storage)
    with cluster.sql() as sql:
        return storage, sql.truth(report["end_ts"])


@pytest.mark.parametrize("patch", [EVERY_RELEASE_IS_UNSAFE, ""], ids=["unsafe", "this release"])
def test_tables_are_ingested_only_where_that_is_safe(cluster, saved, patch):
    (storage, truth), uploaded = saved, "tikv_import_upload_chunk_bytes_count"
    before = cluster.tikv_metric(uploaded)
    with cluster.sql() as sql:
        sql.run(f"DROP TABLE {DATABASE}.t")
        into = *cluster.pd_options, "--tidb", cluster.tidb, "--filter", f"{DATABASE}.t"
        done = run_bkctl("restore", "latest", "--storage", storage, *into, "--json", patch=patch)
        sql.assert_restored(truth)
    is_written = bool(json.loads(done.stdout)["tables"][0]["written_for"])
    assert is_written or not patch
    assert (cluster.tikv_metric(uploaded) == before) == is_written
    assert "19891" not in done.stderr


def test_a_pd_with_several_allowed_names_gets_a_restore(saved, release, tmp_path):
    with Cluster(tmp_path, release, Settings(tls=True)) as empty:
        empty.start(tidb=False)
        done = bkctl("restore", "latest", "--storage", saved[0], *empty.pd_options, "--verify")
    assert done["pairs_read_back"] > 200
    assert not done["differences"]


def test_a_backup_outlasts_the_cleanup_of_a_dropped_table(cluster, tmp_path):
    with cluster.sql() as sql:
        sql.run("CREATE TABLE test.gone (note TEXT, n INT, KEY (n))")
        sql.insert("test.gone", [("x" * 300, n) for n in range(1000)])
        for _ in range(4):
            sql.run("INSERT INTO test.gone SELECT * FROM test.gone")
        query = "SELECT tidb_table_id FROM information_schema.tables WHERE table_name = 'gone'"
        start, end = (table_prefix(sql.number(query) + n) for n in (0, 1))
        sql.run("DROP TABLE test.gone")
        truth = sql.truth(end_ts := sql.tso())
    tls = Tls(ca=cluster.tls.ca, cert=cluster.tls.cert, key=cluster.tls.key)
    with PdClient(cluster.pd, tls) as pd, ThreadPoolExecutor() as threads:
        raw = StoreClient(pd, is_raw=True)
        first = next(raw_pages(raw, "default", encode(start), encode(end)))[0][0]
        # This is the request of TiDB's GC, with the keys in its fields 2 and 3.
        channel = pd.channels.to(cluster.address("tikv1"))
        request = b"\x12\x09" + start + b"\x1a\x09" + end
        destroying = channel.unary_unary("/tikvpb.Tikv/UnsafeDestroyRange").future(request)
        while next(raw_pages(raw, "default", first, first + b"\0"), None):
            assert not destroying.done()
        cluster.send_signal("tikv1", signal.SIGSTOP)
        try:
            how = "--storage", tmp_path, "--end-ts", end_ts, "--wait-locks", "1m"
            running = threads.submit(run_bkctl, "backup", *cluster.db_options, *how)
            wait_until(lambda: running.done() or any(tmp_path.glob("*/backup.lock")))
        finally:
            cluster.send_signal("tikv1", signal.SIGCONT)
        destroying.result()
    assert_backup_equals(truth, tmp_path)
    if "removing a dropped table" not in running.result().stderr:
        pytest.skip("TiKV finished the cleanup before it could be frozen")
