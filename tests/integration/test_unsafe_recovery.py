"""The README's rescue saves the current rows after PD's unsafe recovery, and its cron line goes on.

TiKV has its default settings. The survivor has missed a split, so the failed stores' disks have a
quorum and the higher epoch. The tests run in this order.
"""

import json
import re
import shutil
import signal

import pymysql
import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import assert_backup_equals, exported_rows
from tests.support.integration.checksums import checksums
from tests.support.integration.control_machine import ControlMachine
from tests.support.oracles import ROOT

pytestmark = pytest.mark.cluster

_README = (ROOT / "README.md").read_text().replace("gcs://bucket/backups", "/srv/backups")
_CRON_LINE = re.search(r"(?m)^(?:[\d*]+ ){5}(bkctl .*)", _README)[1]
_DOCTOR = re.search(r"(?m)^bkctl doctor --topology .*", _README)[0]
_BACKUP = re.search(r"(?m)^bkctl backup --db '/mnt/.*", _README)[0].replace("/mnt/", "mnt/")
_RESTORE = re.search(r"(?m)^bkctl restore latest --storage ./last .*", _README)[0]
_THREE_STORES = Settings(stores=3, defaults=True)
_SURVIVOR, _FAILED = "tikv1", ("tikv2", "tikv3")
_RECOVERY = "admin/unsafe/remove-failed-stores"


def write(cluster, ids, state):
    """Write rows, as soon as their Regions have leaders. Every tenth has a long value."""

    def is_written():
        try:
            with cluster.sql() as sql:
                rows = ", ".join(f"({n}, '{state}', '{state * (n % 10 or 400)}')" for n in ids)
                sql.run(f"REPLACE INTO shop.account VALUES {rows}")
        except pymysql.OperationalError as error:
            print(error)
            return False
        return True

    cluster.wait_for("a write", is_written)


def add_table(cluster):
    """Create a table, whose split gives the Region of the accounts a new ID."""
    with cluster.sql() as sql:
        sql.run("CREATE TABLE shop.note (id INT PRIMARY KEY)")
        sql.run("INSERT INTO shop.note VALUES (1)")


def miss_writes_and_a_split(cluster):
    cluster.kill([_SURVIVOR])
    write(cluster, range(1, 321), "lost")
    add_table(cluster)
    with cluster.sql() as sql:
        sql.run("SET tidb_wait_split_region_finish = 0")
        assert sql.number("SPLIT TABLE shop.account BY (101), (201)") == 2
    write(cluster, range(1, 321), "lost")


def recover(cluster):
    """Kill the other stores, and have PD go on with the survivor."""
    request = {"stores": [cluster.store_id(name) for name in _FAILED]}
    cluster.kill(["tidb"], signal.SIGTERM)
    cluster.kill(_FAILED)
    cluster.start(tidb=False, replicated=False, without=_FAILED)
    cluster.wait_for("PD to miss the stores", lambda: cluster.tell_pd(_RECOVERY, request))

    def has_finished():
        stage = cluster.ask_pd(f"{_RECOVERY}/show")[-1]["info"].lower()
        assert not stage.startswith("unsafe recovery failed"), stage
        return stage == "unsafe recovery finished"

    def knows_all_regions():
        regions = cluster.ask_pd("regions")["regions"]
        starts, ends = ({each[key] for each in regions} for key in ("start_key", "end_key"))
        return bool(regions) and starts == ends

    cluster.wait_for("the recovery", has_finished)
    # PD forgets all Regions at the end, and TiDB does not start until they have reported again.
    cluster.wait_for("the Regions' heartbeats", knows_all_regions)
    cluster.start(replicated=False, without=_FAILED)


def run_cron_line(user):
    done = user.run(_CRON_LINE)
    assert done.stdout + done.stderr == ""
    assert (
        json.loads(user.run("bkctl status --storage /srv/backups --json").stdout)["status"] == "ok"
    )


def left_out(done):
    return sorted(set(re.findall(r"store \d+ \([^)]*(tikv\d)\) is not read", done.stderr)))


@pytest.fixture(scope="module")
def old(release, tmp_path_factory):
    """The control machine of the recovered cluster, which has one backup from before."""
    with Cluster(tmp_path_factory.mktemp("old"), release, _THREE_STORES) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE shop")
            sql.run(
                "CREATE TABLE shop.account"
                " (id INT PRIMARY KEY, state VARCHAR(20), note TEXT, KEY (state))"
            )
        write(cluster, range(1, 301), "first")
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            (user.home / "mnt").mkdir()
            for store in cluster.stores:
                (user.home / "mnt" / store.name).symlink_to(store)
            user.run(f"{_CRON_LINE} --ssh-accept-new")
            miss_writes_and_a_split(cluster)
            recover(cluster)
            add_table(cluster)  # The histories now have different Regions for the accounts.
            write(cluster, [*range(1, 281), 400], "current")
            yield user


@pytest.fixture(scope="module")
def truth(old):
    with old.cluster.sql() as sql:
        states = sql.run("SELECT state, COUNT(*) FROM shop.account GROUP BY 1 ORDER BY 1")
        assert states == [(b"current", b"281"), (b"first", b"20")]
        return sql.truth()


@pytest.fixture(scope="module")
def _stopped(old, truth):
    for name in ("tidb", _SURVIVOR, "pd"):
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
    assert left_out(old.run(f"{_BACKUP} --pd {old.cluster.pd}")) == list(_FAILED)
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
    assert re.findall(r"tikv\d", removed) == list(_FAILED)
    assert "No restore is needed" not in report
    assert "store delete" not in report
    old.run(report.splitlines()[-1])
    assert_backup_equals(truth, last)


@pytest.mark.usefixtures("_stopped", "last")
def test_the_rescue_of_all_disks_restores_the_current_rows(old, truth, new):
    assert left_out(old.run(_BACKUP)) == list(_FAILED)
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
