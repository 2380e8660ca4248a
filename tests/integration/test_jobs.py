"""Each job of the README works on a real cluster with default settings. Every release runs this.

The commands are the manual's own, with other addresses and paths. All backups are encrypted, and a
log backup runs all the time. The tests run in this order, and take one cluster through all jobs.
"""

import re

import pytest

from bkctl.clients.sql import SqlClient, SqlServer
from tests.docs.blocks import find_command
from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.sql import assert_same_rows
from tests.integration.tools import br, log_checkpoint
from tests.support.integration import unsafe_recovery
from tests.support.integration.control_machine import ControlMachine
from tests.support.integration.sql_scripts import commit
from tests.support.oracles import ROOT

pytestmark = pytest.mark.cluster

_PASSWORD = "night after night"


@pytest.fixture(scope="module")
def staging(release, tmp_path_factory):
    """An empty cluster without TiDB."""
    with Cluster(tmp_path_factory.mktemp("staging"), release, Settings(defaults=True)) as cluster:
        cluster.start(tidb=False)
        yield cluster


@pytest.fixture(scope="module")
def user(release, tmp_path_factory):
    """The control machine of production, with the key in its configuration file."""
    release.program("br")
    if release.version < (8, 5, 6):
        pytest.skip("br operator force-flush needs 8.5.6")
    settings = Settings(stores=3, defaults=True)
    with Cluster(tmp_path_factory.mktemp("prod"), release, settings) as cluster:
        workload.prepare(cluster)
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = DEFAULT")
            sql.run("SET GLOBAL tidb_gc_life_time = DEFAULT")
        br(cluster, "log", "start", "--task-name", "pitr", "-s", cluster.home / "log")
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            tutorial = (ROOT / "docs/tutorial.md").read_text()
            user.run(re.search(r"(?s)## Create a key\n.*?```sh\n(.*?)```", tutorial)[1])
            yield user


def command(user, pattern, target=None, page="README.md"):
    """Return a page's first command that matches, for the `target` cluster or else production."""
    line = find_command(page, pattern)
    cluster = target or user.cluster
    for old, new in (
        (r"10\.0\.0\.\d:2379", cluster.pd),
        (r"10\.0\.0\.\d:4000", cluster.tidb),
        (r"--storage /\S+", "--storage /srv/backups"),
        (r"--log \S+", f"--log {user.cluster.home / 'log'}"),
    ):
        line = re.sub(old, new, line)
    return line


def warnings_in(text):
    return re.findall(r"(?m)^.*warning: .*", text)


def run_healthy(user, line):
    """Run a command that must succeed without a warning, and return its standard output."""
    done = user.run(line)
    assert warnings_in(done.stderr) == []
    return done.stdout


def flush_log(cluster):
    """Have the stores flush the log up to now, which by default takes three minutes."""
    with cluster.sql() as sql:
        now = sql.tso()

    def is_flushed():
        br(cluster, "operator", "force-flush")
        return log_checkpoint(cluster.home / "log") > now

    cluster.wait_for("the log's checkpoint", is_flushed)


def run_night(user):
    """Run the crontab beside an application, and return the rows that the backup must have."""
    with workload.Transfers(user.cluster):
        assert user.follow("Schedule it") == ""
    truth = user.truth_of(user.repository)
    flush_log(user.cluster)
    line = command(user, "verify .*--log.*--warnings-only", page="docs/point-in-time.md")
    done = user.run(line)
    assert done.stdout + done.stderr == ""
    return truth


def start_restored(cluster, output, truth):
    """Start TiDB after a restore, and check the rows and the cluster's ID."""
    assert warnings_in(output) == []
    (own_id,) = re.findall(r"cluster (\d+): restored", output)
    cluster.start()
    with cluster.sql() as sql:
        row = "SELECT VARIABLE_VALUE FROM mysql.tidb WHERE VARIABLE_NAME = 'cluster_id'"
        assert sql.number(row) == int(own_id)
        sql.run("ADMIN CHECK TABLE mysql.tidb")
        sql.assert_restored(truth)
        workload.assert_accepts_new_rows(sql, "shop")


def key_options(user):
    return "--crypter.method", "aes256-ctr", "--crypter.key-file", user.home / "backup.key"


def backups_of(user):
    return sorted(each.parent for each in user.repository.glob("*/backupmeta"))


def test_the_encrypted_schedule_beside_a_log(user, staging):
    assert warnings_in(user.follow("Take the first backup")) == []
    user.change_rows()
    truth = run_night(user)
    assert [each.name[-4:] for each in backups_of(user)] == ["full", "incr"]
    for backup in backups_of(user):
        assert b"accounts" not in (backup / "backupmeta").read_bytes()
    start_restored(staging, user.follow("Restore it into a test cluster", staging), truth)


def test_an_update_without_where_is_undone(user):
    with user.cluster.sql() as sql, workload.Transfers(user.cluster) as transfers:
        before = sql.truth().tables["orders"].rows
        txn = commit(sql, "UPDATE shop.orders SET price = 0")
        sql.run("INSERT INTO shop.orders (id, year, price) VALUES (-1, 2024, 0)")
        listed = run_healthy(user, command(user, "changes"))
        assert re.search(rf"(?m)^\* \S+ +{txn} .*shop\.orders", listed)
        undo = re.sub(r"--txn \d+", f"--txn {txn}", command(user, "undo"))
        assert "UPDATE `shop`.`orders`" in run_healthy(user, undo)
        run_healthy(user, f"{undo} --apply")
    with user.cluster.sql() as sql:
        sql.run("ADMIN CHECK TABLE shop.orders")
        tables = {name: table.rows for name, table in sql.truth().tables.items()}
    before[b"-1", b"2024", b"0.00"] += 1
    assert_same_rows("orders", tables["orders"], before)
    workload.assert_has_transfers(tables, transfers.acknowledged)


def test_a_dropped_table_comes_back_with_its_last_rows(user):
    truth = user.change_rows()
    with user.cluster.sql() as sql:
        sql.run("DROP TABLE shop.orders")
        flush_log(user.cluster)
        (warning,) = warnings_in(user.run(command(user, "restore .*--before-drop")).stderr)
        assert "TiDB still has the rows" in warning
        sql.assert_restored(truth)


def test_the_next_night_refreshes_staging_with_an_account(user, staging):
    with user.cluster.sql() as sql:
        sql.run(f"CREATE USER app IDENTIFIED BY '{_PASSWORD}'")
        sql.run("GRANT SELECT ON shop.* TO app")
        grants = sql.run("SHOW GRANTS FOR app")
    truth = run_night(user)
    summary = run_healthy(user, command(user, "restore .*--replace", staging))
    with staging.sql() as sql:
        # The old tables are kept, because staging began as a restore of production.
        sql.run(re.search("DROP DATABASE .*", summary)[0])
        sql.assert_restored(truth)
        assert sql.run("SHOW GRANTS FOR app") == grants
    with SqlClient(SqlServer.at(staging.tidb, "app", _PASSWORD)) as app:
        ((orders,),) = app.rows("SELECT COUNT(*) FROM shop.orders")
    assert orders == truth.tables["orders"].rows.total()


def test_br_restores_a_backup_of_bkctl(user, staging):
    run_healthy(user, "bkctl backup --topology prod --storage for-br --name full")
    with staging.sql() as sql:
        sql.run("DROP DATABASE shop")
        source = "-s", user.home / "for-br/full", *key_options(user)
        br(staging, "restore", "db", "--db", "shop", *source)
        sql.assert_restored(user.truth_of(user.home / "for-br"))


def test_bkctl_restores_a_backup_of_br(user, staging):
    truth = user.change_rows()
    place = "-s", user.home / "of-br/full", *key_options(user)
    br(user.cluster, "backup", "db", "--db", "shop", "--backupts", truth.ts, *place)
    with staging.sql() as sql:
        sql.run("DROP DATABASE shop")
        target = f"--pd {staging.pd} --tidb {staging.tidb} --filter 'shop.*'"
        run_healthy(user, f"bkctl restore full --storage of-br {target}")
        sql.assert_restored(truth)


def test_a_dead_cluster_is_rescued_after_an_unsafe_recovery(user, staging, release, tmp_path):
    staging.kill()
    unsafe_recovery.create_accounts(user.cluster)
    unsafe_recovery.lose_two_stores(user.cluster)
    with user.cluster.sql() as sql:
        truth = sql.truth()
    user.cluster.kill()
    report = user.run(command(user, "doctor --topology")).stdout
    (removed,) = re.findall(r"There was an unsafe recovery.*", report)
    assert re.findall(r"tikv\d", removed) == list(unsafe_recovery.FAILED)
    run_healthy(user, report.splitlines()[-1])
    with Cluster(tmp_path, release, Settings(defaults=True)) as new:
        new.start(tidb=False)
        done = user.run(command(user, r"restore .*--storage \./last", new, "docs/rescue.md"))
        start_restored(new, done.stdout + done.stderr, truth)
