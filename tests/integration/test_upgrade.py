"""Backups and stores of the tested release keep working with a newer release."""

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import collect_garbage
from tests.integration.programs import NEWER, Release
from tests.integration.tools import assert_backup_equals, back_up_and_check, bkctl
from tests.integration.workload import Transfers

pytestmark = pytest.mark.cluster

_BOOTSTRAP_VERSION = (
    "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'tidb_server_version'"
)


@pytest.fixture(scope="module")
def newer(release):
    newer = Release(NEWER)
    assert newer.version > release.version, f"{NEWER} must name a newer release"
    return newer


@pytest.fixture(scope="module")
def old(release, newer, tmp_path_factory):
    """Return a cluster of the tested release, with every store format that it can have."""
    settings = Settings(titan=True, encrypted=True, raft_engine=False)
    with Cluster(tmp_path_factory.mktemp("old"), release, settings) as cluster:
        workload.prepare(cluster)
        yield cluster


def test_old_backup_restores_into_the_newer_release(old, newer, tmp_path):
    storage = tmp_path / "backups"
    with Transfers(old):
        report = back_up_and_check(old, storage)
    with old.sql() as sql:
        truth, old_version = sql.truth(report["end_ts"]), sql.number(_BOOTSTRAP_VERSION)

    with Cluster(tmp_path / "new", newer, Settings()) as new:
        new.start(tidb=False)
        bkctl("restore", "--storage", storage, "--pd", new.pd, "--verify")
        new.start()
        options = ("--tidb", new.tidb, "--filter", "shop.*", "--rename", "shop=again")
        bkctl("restore", "--storage", storage, "--pd", new.pd, *options)
        with new.sql() as sql:
            assert sql.number(_BOOTSTRAP_VERSION) > old_version
            for database in ("shop", "again"):
                sql.assert_restored(truth, database)
                workload.assert_accepts_new_rows(sql, database)


def test_chain_continues_across_an_upgrade(old, newer, tmp_path):
    back_up_and_check(old, tmp_path / "chain")
    with old.sql() as sql:
        workload.change_rows(sql)
    # TiKV also moves the Raft log from RocksDB to Raft Engine when it starts.
    old.settings = Settings(titan=True, encrypted=True)
    old.upgrade(newer)
    with Transfers(old), old.sql() as sql:
        workload.change_rows(sql)
        workload.change_schema(sql)
        assert back_up_and_check(old, tmp_path / "chain")["base"]
    collect_garbage(old)
    assert back_up_and_check(old, tmp_path / "chain")["base"]

    with old.sql() as sql:
        workload.change_rows(sql)
        truth = sql.truth()
    old.kill()
    bkctl("backup", *old.db_options, "--storage", tmp_path / "last")
    assert_backup_equals(truth, tmp_path / "last")
