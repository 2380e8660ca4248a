"""Backups and stores of the tested release work with a newer one, and a downgrade is refused."""

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import collect_garbage
from tests.integration.programs import NEWER, Release
from tests.integration.tools import assert_backup_equals, back_up_and_check, bkctl, br, run_bkctl
from tests.integration.workload import Transfers

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("plaintext")]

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
        restored = bkctl("restore", "--storage", storage, "--pd", new.pd, "--verify")
        assert not any("downgrade" in each for each in restored["settings"]["warnings"])
        new.start()
        options = ("--tidb", new.tidb, "--filter", "shop.*", "--rename", "shop=again")
        bkctl("restore", "--storage", storage, "--pd", new.pd, *options)
        with new.sql() as sql:
            assert sql.number(_BOOTSTRAP_VERSION) > old_version
            for database in ("shop", "again"):
                sql.assert_restored(truth, database)
                workload.assert_accepts_new_rows(sql, database)


def test_newer_backup_is_refused_where_it_would_be_misread(old, newer, tmp_path):
    storage, by_br = tmp_path / "backups", tmp_path / "br"
    condition = "WHERE n > 20" if newer.version >= (8, 5, 7) else ""

    def answers(sql, table):
        sql.run(f"ADMIN CHECK TABLE later.{table}")
        query = f"SELECT id, n FROM later.{table} USE INDEX ({{}}) WHERE n >= 0 ORDER BY id"
        return [sql.run(query.format(index)) for index in ("", "i")]

    with Cluster(tmp_path / "source", newer, Settings()) as source:
        source.start()
        with source.sql() as sql:
            sql.run("CREATE DATABASE later")
            for table, where in (("plain", ""), ("partly", condition)):
                sql.run(
                    f"CREATE TABLE later.{table} (id INT PRIMARY KEY, n INT, KEY i (n) {where})"
                )
                sql.insert(f"later.{table}", [(n, n) for n in range(31)])
            version = sql.number(_BOOTSTRAP_VERSION)
            plain, partly = answers(sql, "plain"), answers(sql, "partly")
            assert len(plain[0]) == len(partly[0]) == 31
        bkctl("backup", *source.db_options, "--pd", source.pd, "--storage", storage)
        br(source, "backup", "txn", "--storage", f"local://{by_br}")

    # The older TiDB creates the tables itself, so it gets none that it would misread.
    into = ("--pd", old.pd, "--tidb", old.tidb, "--filter", "later.*")
    done = run_bkctl("restore", "--storage", storage, *into, exit_code=8 if condition else 0)
    assert "downgrade" not in done.stderr
    with old.sql() as sql:
        is_downgrade = version > sql.number(_BOOTSTRAP_VERSION)
        assert sql.table_names("later") == (["plain"] if condition else ["partly", "plain"])
        assert answers(sql, "plain") == plain
        sql.run("DROP DATABASE later")

    with Cluster(tmp_path / "target", old.release, Settings()) as target:
        target.start(tidb=False)
        is_refused = bool(condition) or newer.version[:2] > old.release.version[:2]
        for options, code in (
            ((by_br, "--dry-run"), 2),
            ((storage,), 2) if is_refused else ((storage, "--dry-run"), 0),
            ((storage, "--overrule", "downgrade"), 8),
        ):
            command = "restore", "--pd", target.pd, "--storage", *options
            done = run_bkctl(*command, exit_code=code if is_refused else 0)
            assert (f"(bootstrap version {version})" in done.stderr) == is_downgrade
        # The warning advises an upgrade before TiDB starts.
        target.kill()
        target.release = newer
        target.start()
        with target.sql() as sql:
            assert answers(sql, "partly") == partly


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
