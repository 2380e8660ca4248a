"""A row of the largest size that TiDB allows survives every command."""

import hashlib
import random

import pyarrow.parquet
import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl

pytestmark = pytest.mark.cluster

_LIMIT = 120 << 20
_TIKV = """
    raftstore.raft-entry-max-size = "256MB"
    server.max-grpc-send-msg-len = 268435456
"""
_DIGESTS = "SELECT id, MD5(v) FROM shop.large ORDER BY id"


@pytest.mark.parametrize("titan", [False, True])
def test_a_row_of_120_mib_is_restored_and_exported(release, tmp_path, titan):
    if release.version < (7, 6):
        pytest.skip("the limit of a row's size is a variable since TiDB 7.6")
    settings, storage = Settings(titan=titan, tikv=_TIKV), ("--storage", tmp_path / "repo")
    with Cluster(tmp_path / "old", release, settings) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run(f"SET GLOBAL max_allowed_packet = {1 << 30}")
            sql.run(f"SET GLOBAL tidb_txn_entry_size_limit = {_LIMIT}")
            sql.run("SET GLOBAL tidb_mem_quota_query = 0")
            sql.run("CREATE DATABASE IF NOT EXISTS shop")
            sql.run("CREATE TABLE shop.large (id INT PRIMARY KEY, v LONGBLOB)")
        for night in (1, 2):
            # LZ4 cannot compress a value whose period exceeds its window.
            piece = random.Random(night).randbytes(128 << 10).hex()
            value = f"LEFT(REPEAT(x'{piece}', {_LIMIT >> 17}), {_LIMIT - 100})"
            with cluster.sql() as sql:
                sql.run(f"INSERT INTO shop.large VALUES ({night}, {value})")
                truth = [(int(id), digest.decode()) for id, digest in sql.run(_DIGESTS)]
            if titan:
                cluster.wait_for("a blob file", lambda: any(_large_blobs(cluster)))
            report = bkctl(
                "backup", *cluster.db_options, "--pd", cluster.pd, *storage, "--incremental"
            )
            assert bool(report["base"]) == (night == 2)
    bkctl("merge", *storage, "--name", "merged")
    bkctl("verify", "--all", *storage, "--level", "deep")
    for kind in ("parquet", "csv", "sql"):
        bkctl(
            "export",
            "merged",
            *storage,
            "--filter",
            "shop.*",
            "--to",
            tmp_path / kind,
            "--format",
            kind,
        )
    tables = map(pyarrow.parquet.read_table, (tmp_path / "parquet").rglob("*.parquet"))
    rows = (row for table in tables for row in table.to_pylist())
    assert sorted((row["id"], hashlib.md5(row["v"]).hexdigest()) for row in rows) == truth
    with Cluster(tmp_path / "new", release, settings) as cluster:
        cluster.start(tidb=False)
        bkctl("restore", "merged", *storage, "--pd", cluster.pd, "--verify")
        cluster.start()
        with cluster.sql() as sql:
            assert [(int(id), digest.decode()) for id, digest in sql.run(_DIGESTS)] == truth


def _large_blobs(cluster):
    return (each for each in cluster.home.rglob("*.blob") if each.stat().st_size > 100 << 10)
