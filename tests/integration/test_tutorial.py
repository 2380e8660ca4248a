"""The tutorial's commands, and those that bkctl advises on the first day, work as they are typed.

Only addresses and the repository's path are replaced. The tests run in this order.
"""

import re

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import assert_exports, br, log_checkpoint, rows_in
from tests.support.integration.control_machine import ControlMachine
from tests.support.tutorial import create_key, is_encrypted

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def user(release, tmp_path_factory):
    release.program("br")
    with Cluster(tmp_path_factory.mktemp("prod"), release, Settings(stores=3)) as cluster:
        workload.prepare(cluster)
        br(cluster, "log", "start", "--task-name", "test", "-s", cluster.home / "log")
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            (user.home / "bin/br").symlink_to(release.program("br"))
            yield user


def test_the_trial(user):
    user.change_rows()
    user.follow("Try it on one table")
    orders = user.truth_of(user.home / "trial").tables["orders"]
    assert rows_in(user.home / "trial-csv") == {"orders": orders.rows}


def test_the_backups_and_the_restore(user, release, tmp_path):
    create_key(user.home)
    assert "-full: published" in user.follow("Take the first backup")
    assert "0 keys differ from the store" in user.follow("Verify it")
    user.change_rows()
    assert "-incr: published" in user.follow("Take an incremental backup")
    user.change_rows()
    assert user.follow("Schedule it") == ""
    assert {is_encrypted(each.parent) for each in user.repository.glob("*/backupmeta")} == {True}
    truth = user.truth_of(user.repository)
    with Cluster(tmp_path, release, Settings()) as target:
        target.start(tidb=False)
        user.follow("Restore it into a test cluster", target)
        target.start()
        with target.sql() as sql:
            sql.assert_restored(truth)
            assert sql.run("SELECT 1 FROM mysql.user WHERE user = 'reader'")
            sql.run("DROP TABLE shop.accounts")
            values = {"HOST:2379": target.pd, "HOST:4000": target.tidb, "URL": "/srv/backups"}
            user.run(user.advice("restore table -s x", DB="shop", TABLE="accounts", **values))
            sql.assert_restored(truth)


def test_a_point_after_the_oldest_backup_outlives_the_truncation(user, release, tmp_path):
    log, storage = user.cluster.home / "log", user.home / "kept"

    def change_and_log():
        truth = user.change_rows()
        user.cluster.wait_for("the log's checkpoint", lambda: log_checkpoint(log) > truth.ts)
        return truth

    change_and_log()
    user.run(user.advice("backup full -s x", NAME="prod", URL=storage))
    first, later = user.truth_of(storage), change_and_log()
    status = user.run(f"bkctl status --storage {storage} --log {log}").stdout
    user.run(re.search("br log truncate .*", status)[0], answer="y\n")
    assert int((log / "v1_stream_trancate_safepoint.txt").read_text()) == first.ts
    key = "--config", user.home / "bkctl.toml"
    assert_exports(first, *key, "--storage", storage, "--log", log, "--at", first.ts + 1)
    with Cluster(tmp_path, release, Settings()) as target:
        target.start(tidb=False)
        command = user.advice("restore point -s x", TIME=later.ts, **{"HOST:2379": target.pd})
        user.run(command.replace("URL", str(storage), 1).replace("URL", str(log)))
        target.start()
        with target.sql() as sql:
            sql.assert_restored(later)
