"""A rescue saves the current rows after PD's unsafe recovery, and the README's cron line goes on.

TiKV has its default settings. The survivor has missed a split, so the failed stores' disks have a
quorum and the higher epoch. The tests run in this order.
"""

import json
import re
import shutil
import signal

import pytest

from tests.docs.blocks import find_command
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import assert_backup_equals, exported_rows
from tests.support.integration.checksums import checksums
from tests.support.integration.control_machine import ControlMachine
from tests.support.integration.unsafe_recovery import (
    FAILED,
    SURVIVOR,
    create_accounts,
    left_out,
    lose_two_stores,
    write,
)

pytestmark = pytest.mark.cluster

_CRON_LINE = find_command("README.md", "backup --topology .*--full-every")
_DOCTOR = find_command("README.md", "doctor --topology")
_BACKUP = find_command("docs/rescue.md", "backup --db '/mnt/").replace("/mnt/", "mnt/")
_RESTORE = find_command("docs/rescue.md", "restore latest --storage ./last --pd")
_THREE_STORES = Settings(stores=3, defaults=True)


def run_cron_line(user):
    done = user.run(_CRON_LINE)
    assert done.stdout + done.stderr == ""
    assert (
        json.loads(user.run("bkctl status --storage /srv/backups --json").stdout)["status"] == "ok"
    )


@pytest.fixture(scope="module")
def old(release, tmp_path_factory):
    """The control machine of the recovered cluster, which has one backup from before."""
    with Cluster(tmp_path_factory.mktemp("old"), release, _THREE_STORES) as cluster:
        cluster.start()
        create_accounts(cluster)
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            (user.home / "mnt").mkdir()
            for store in cluster.stores:
                (user.home / "mnt" / store.name).symlink_to(store)
            user.run(f"{_CRON_LINE} --ssh-accept-new")
            lose_two_stores(cluster)
            yield user


@pytest.fixture(scope="module")
def truth(old):
    with old.cluster.sql() as sql:
        return sql.truth()


@pytest.fixture(scope="module")
def _stopped(old, truth):
    for name in ("tidb", SURVIVOR, "pd"):
        old.cluster.kill([name], signal.SIGTERM)


@pytest.fixture
def last(old):
    """The directory of the rescue's backup, which does not exist yet."""
    shutil.rmtree(old.home / "last", ignore_errors=True)
    return old.home / "last"


@pytest.fixture(scope="module")
def new(old, release, tmp_path_factory):
    """The control machine of an empty cluster, with the old cluster's repository."""
    with Cluster(tmp_path_factory.mktemp("new"), release, _THREE_STORES) as cluster:
        cluster.start(tidb=False)
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            user.repository = old.repository
            yield user


def test_a_backup_of_the_running_survivor_leaves_out_the_tombstones(old, truth, last):
    assert left_out(old.run(f"{_BACKUP} --pd {old.cluster.pd}")) == list(FAILED)
    assert_backup_equals(truth, last)


@pytest.mark.usefixtures("_stopped")
def test_the_old_disks_alone_have_the_lost_rows(old):
    rows = exported_rows("--db", old.home / "mnt/tikv[23]")["account"]
    assert sorted((int(n), state) for n, state, _ in rows) == [(n, b"lost") for n in range(1, 321)]


@pytest.mark.usefixtures("_stopped")
@pytest.mark.parametrize("stores", ["--topology prod", "--db 'mnt/tikv*'"])
def test_the_doctor_s_command_saves_the_current_rows(old, truth, last, stores):
    report = old.run(_DOCTOR.replace("--topology prod", stores)).stdout
    (removed,) = re.findall(r"There was an unsafe recovery.*", report)
    assert re.findall(r"tikv\d", removed) == list(FAILED)
    assert "No restore is needed" not in report
    assert "store delete" not in report
    old.run(report.splitlines()[-1])
    assert_backup_equals(truth, last)


@pytest.mark.usefixtures("_stopped", "last")
def test_the_rescue_of_all_disks_restores_the_current_rows(old, truth, new):
    assert left_out(old.run(_BACKUP)) == list(FAILED)
    old.run(_RESTORE.replace("10.0.0.1:2379", new.cluster.pd))
    new.cluster.start()
    with new.cluster.sql() as sql:
        sql.assert_restored(truth)


def test_three_silent_nights_on_the_new_cluster(new):
    new.run("bkctl ranges --topology prod --ssh-accept-new")
    for night in (1, 2, 3):
        write(new.cluster, range(night * 100, night * 100 + 150), f"night {night}")
        with new.cluster.sql() as sql:
            sql.run(f"DELETE FROM shop.account WHERE id MOD 10 = {night}")
            sql.run(f"CREATE TABLE shop.day{night} LIKE shop.account")
            sql.run(f"INSERT INTO shop.day{night} SELECT * FROM shop.account")
        run_cron_line(new)
    kinds = [each.parent.name[-4:] for each in sorted(new.repository.glob("*/backupmeta"))]
    assert kinds == ["full", "full", "incr", "incr"]


def test_the_chain_restores_to_the_checksums(new, release, tmp_path):
    expected = checksums(new.cluster)
    assert sorted(expected) == ["account", "day1", "day2", "day3", "note"]
    new.cluster.kill()
    with Cluster(tmp_path, release, Settings(defaults=True)) as target:
        target.start(tidb=False)
        new.follow("Restore it into a test cluster", target)
        target.start()
        assert checksums(target) == expected
