"""`restore --log` refuses an unfit cluster before it downloads the tables' rows."""

import shutil

import pytest

from bkctl.clients.health import blocked_stores
from bkctl.clients.ingest.importing import Importer
from bkctl.clients.pd import PdClient
from bkctl.errors import ClusterError, DamagedBackupError
from bkctl.pitr.log.part_index import PartIndex
from bkctl.pitr.replay.range_passes import RangePasses
from examples.make_store import END_TS, MID_TS
from examples.make_store import row_key as sample_key
from tests.restore.into_cluster import restore
from tests.support.br.log_writer import LogWriter
from tests.support.closed_ports import closed_port
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.support.restore.interruptions import ORDERS, made, site
from tests.tidb.made import number, row_key, row_v2

__all__ = ["made", "site"]
pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

NEW = sample_key(500, 1)


@pytest.fixture
def refused(monkeypatch):
    """Return a function that runs a command, which must exit with 2 before any replay."""

    def run(command, *words):
        with monkeypatch.context() as patch:
            patch.delattr(RangePasses, "run")
            outcome = command(*words)
        assert outcome.code == 2, outcome.stderr
        return outcome.stderr

    return run


@pytest.fixture
def logged(site, made, tmp_path):
    """The options that restore `shop.orders` with a log that changes one row."""
    end_ts = site.restore(*ORDERS, "--dry-run").document["end_ts"]
    writer = LogWriter(tmp_path / "log", end_ts).without_filter()
    writer.put(row_key(made.models[0]["id"], number(1)), row_v2({2: b"x"}), end_ts + 1, end_ts + 2)
    return *ORDERS, "--log", writer.finish(end_ts + 9), "--at", end_ts + 5


@pytest.fixture
def log(tmp_path):
    writer = LogWriter(tmp_path / "log", MID_TS + 1)
    writer.put(NEW, b"new", END_TS + 11, END_TS + 20)
    return "--log", writer.finish(END_TS + 40), "--at", END_TS + 25


def test_a_failed_login_comes_before_the_metadata(site, logged, monkeypatch):
    monkeypatch.delattr(PartIndex, "load")
    with SqlServer(site.tidb.answer, password="secret") as site.sql:
        outcome = site.restore(*logged)
    assert (outcome.code, "Access denied" in outcome.stderr) == (2, True), outcome.stderr


@pytest.mark.parametrize(
    ("statement", "row", "message"),
    [
        ("SHOW GRANTS", "GRANT SELECT ON *.* TO 'u'@'%'", "lacks the privileges"),
        ("SELECT variable_value", "False", "new_collations_enabled"),
    ],
)
def test_an_unfit_tidb(site, logged, refused, statement, row, message):
    site.sql.answer = lambda e: [(row,)] if e.startswith(statement) else site.tidb.answer(e)
    assert message in refused(site.restore, *logged)


def test_tables_and_options(site, logged, refused):
    assert "cannot resume" in refused(site.restore, *logged, "--resume")
    for bound in "74", "shop.orders_r3":
        assert "entire tables" in refused(site.restore, *logged, "--start-key", bound)
    assert site.restore(*logged).code == 0
    assert "in the cluster already" in refused(site.restore, *logged)
    assert site.restore(*logged, "--rename", "shop.orders=other.orders").code == 0
    site.tidb.is_user_super = False
    assert "SUPER" in refused(site.restore, *logged)


def test_a_published_table_of_an_unfinished_run_is_no_obstacle(site, logged, refused):
    assert site.interrupt(lambda each: each.startswith("RENAME TABLE"), *logged).code == 1
    assert "did not finish" in refused(site.restore, *logged)
    assert site.restore(*logged, "--resume").code == 0


def test_as_new(site, logged, refused):
    command = "restore", "--storage", site.repository, "--pd", site.cluster.pd_address, "--as-new"
    assert "was dropped" in refused(bkctl, *command, *logged)
    assert "already overwrites" in refused(bkctl, *command, *logged, "--into-nonempty")


def test_another_api_version(archive, log, refused, tmp_path):
    with Cluster(tmp_path, stores=1, api_version=2) as cluster:
        assert "the cluster uses API" in refused(restore, archive, cluster, tmp_path, *log)


def test_keys_and_checkpoints(archive, log, refused, tmp_path, monkeypatch):
    put = Importer.put

    def fail_afterwards(*arguments, **options):
        put(*arguments, **options)
        raise ClusterError("the store has failed")

    with Cluster(tmp_path, stores=1) as cluster:
        command = archive, cluster, tmp_path, *log
        assert "cannot resume" in refused(restore, *command, "--resume")
        with monkeypatch.context() as patch:
            patch.setattr(Importer, "put", fail_afterwards)
            assert restore(*command).code == 1
        assert "continue it with --resume" in refused(restore, *command)
        assert restore(*command, "--resume").code == 0
        assert cluster.contents() == archive.contents[1] | {NEW: b"new"}
        message = refused(restore, *command)
        assert ("not empty" in message, "--resume" in message) == (True, False)
        assert restore(*command, "--into-nonempty").code == 0


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("is_missing", [False, True])
def test_a_corrupt_base_is_still_salvaged(site, logged, tmp_path, is_missing, is_changed):
    site.repository = shutil.copytree(site.repository, tmp_path / "copy")
    (file,) = site.repository.glob("all/**/*_4_1_*_write.sst")
    if is_missing:
        file.unlink()
    else:
        file.write_bytes(bytes(file.stat().st_size))
    at = logged[-1] if is_changed else logged[-1] - 4
    outcome = site.restore(*logged[:-1], at, "--skip-damaged")
    assert outcome.code == 8, outcome.stderr


def test_damage_in_the_preview_is_left_to_the_salvage(site, logged, monkeypatch):
    def fail(*arguments, **options):
        raise DamagedBackupError("a block is corrupt")

    monkeypatch.setattr("bkctl.restore.tidb.run.check_tables", fail)
    assert [site.restore(*logged, *more).code for more in ([], ["--skip-damaged"])] == [5, 0]


def test_a_blocked_store_is_named_before_the_replay(archive, log, refused, tmp_path, monkeypatch):
    monkeypatch.setattr(blocked_stores, "_blocked", {})
    with Cluster(tmp_path, stores=2) as cluster, closed_port("refused") as address:
        monkeypatch.setattr(PdClient, "wait", lambda pd, seconds: cluster.advance(15))
        cluster.state.stores[3 - cluster.regions[0].leader.store_id].address = address
        message = refused(restore, archive, cluster, tmp_path, *log, "--resume")
    assert message.count("although PD receives its heartbeats") == 1, message
