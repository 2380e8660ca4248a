"""`restore --pd` corrects the cluster ID, and its statements for AFFINITY have their effect."""

from pathlib import Path

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, run_bkctl

pytestmark = pytest.mark.cluster

_SCHEMA = (
    "CREATE TABLE test.`ne``ar` (id INT PRIMARY KEY) AFFINITY = 'table'",
    "CREATE TABLE test.parts (id INT PRIMARY KEY) AFFINITY = 'partition' "
    "PARTITION BY HASH (id) PARTITIONS 2",
    "CREATE TABLE test.cached (id INT PRIMARY KEY) AFFINITY = 'table'",
    "ALTER TABLE test.cached ATTRIBUTES = 'merge_option=deny'",
    "ALTER TABLE test.cached CACHE",
)
_CLUSTER_ID = "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'cluster_id'"


def _has_groups(sql):
    """Return whether PD reports a status, for each table and partition with AFFINITY."""
    return [row[5] is not None for row in sql.run("SHOW AFFINITY")]


def _definitions(sql):
    return [sql.run(f"SHOW CREATE TABLE test.{each}") for each in ("`ne``ar`", "parts", "cached")]


def test_affinity_and_the_cluster_id_are_right_after_the_printed_statements(release, tmp_path):
    if release.version < (8, 5, 6):
        pytest.skip("TiDB records the cluster ID since 8.5.6")
    storage = tmp_path / "backups"
    with Cluster(tmp_path / "source", release, Settings()) as source:
        source.start()
        with source.sql() as sql:
            for statement in _SCHEMA:
                sql.run(statement)
            definitions, source_id = _definitions(sql), sql.number(_CLUSTER_ID)
        bkctl("backup", *source.db_options, "--pd", source.pd, "--storage", storage)

    with Cluster(tmp_path / "target", release, Settings()) as target:
        target.start(tidb=False)
        done = run_bkctl("restore", "--storage", storage, "--pd", target.pd)
        assert "downgrade" not in done.stderr
        target.start()
        with target.sql() as sql:
            assert sql.number(_CLUSTER_ID) == target.ask_pd("cluster")["id"] != source_id
            assert _has_groups(sql) == [False] * 4
            script = Path(done.stdout.split()[-1]).read_text()
            for statement in script.split(";\n")[:-1]:
                sql.run(statement)
            assert _has_groups(sql) == [True] * 4
            assert _definitions(sql) == definitions
            assert sql.run("SELECT id FROM information_schema.attributes") == [
                (b"schema/test/cached",)
            ]
