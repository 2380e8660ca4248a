"""The manual's scheduled commands print nothing, with the manual's own storage and options."""

import itertools
import re
from contextlib import ExitStack
from unittest import mock

import pytest

from bkctl.repository.locking import liveness
from bkctl.repository.locking.lock import of_store, repository_lock
from bkctl.source.stores import Attempts
from bkctl.storage.local import LocalStorage
from examples.make_store import make_store
from examples.tikv_store import CLUSTER_ID
from tests.rehearsal.steps import ROOT, cron_lines
from tests.support.console import bkctl, process
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.running_stores import write_raft_logs
from tests.support.ssh_hosts import SshHosts
from tests.support.tutorial import create_key, is_encrypted

pytestmark = pytest.mark.thorough


@pytest.fixture
def quiet(tmp_path, monkeypatch):
    """Yield a running cluster whose last write is seven hours old."""
    monkeypatch.setenv("BKCTL_PRIORITY", "normal")
    monkeypatch.setenv("BKCTL_JOBS", "1")
    with Cluster(tmp_path, stores=1, has_raft=True) as cluster:
        evening = cluster.now() - (7 * 3600_000 << 18)
        cluster.commit(b"key", evening, evening + 1, b"value")
        write_raft_logs(cluster)
        yield cluster


def assert_silent(*words):
    done = process(*words)
    assert (done.returncode, done.stdout + done.stderr) == (0, ""), words


def test_the_tutorials_lines_with_a_directory_that_no_host_mounts(quiet, tmp_path, monkeypatch):
    (tmp_path / "srv").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("BKCTL_SSH_ACCEPT_NEW", "true")
    monkeypatch.delenv("TIUP_HOME", raising=False)
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    with SshHosts(tmp_path / "home") as hosts:
        hosts.pd_ports = [int(quiet.pd_address.rpartition(":")[2])]
        hosts.add([quiet.store_path(1)])
        hosts.hide(tmp_path / "srv")
        create_key(tmp_path / "home")
        for _, words in cron_lines(str(tmp_path / "srv/backups")):
            assert_silent(*words)
    (meta,) = tmp_path.glob("srv/backups/*/backupmeta")
    assert is_encrypted(meta.parent)


def test_a_quiet_cluster_is_confirmed_as_of_five_minutes_ago(quiet, tmp_path):
    page = (ROOT / "docs/operations.md").read_text()
    line = re.search("(?m)^bkctl (backup .*--full-every.*)", page)[1] + " --end-ts -5m"
    storage = "--storage", tmp_path / "repo"
    for _ in range(2):
        assert_silent(
            *line.split(), "--db", quiet.store_path(1), "--pd", quiet.pd_address, *storage
        )
    assert_silent("status", *storage, "--max-age", "2h", "--warnings-only")


@pytest.mark.usefixtures("one_process")
def test_a_backup_that_loses_its_turn_does_not_open_the_stores(tmp_path, monkeypatch):
    def await_turn(storage, refusal):
        if next(turns) == 3:
            held.close()

    make_store(tmp_path / "store", 20, 1)
    turns = itertools.count(1)
    monkeypatch.setattr(liveness, "await_turn", await_turn)
    counted = mock.patch.object(
        Attempts, "open_stores", autospec=True, side_effect=Attempts.open_stores
    )
    with LocalStorage(tmp_path / "repo") as storage, ExitStack() as held, counted as opened:
        held.enter_context(repository_lock(storage, "backup", of=of_store(CLUSTER_ID, 1)))
        done = bkctl(
            "backup", "--db", tmp_path / "store", "--storage", storage.url, "--warnings-only"
        )
    assert (done.code, next(turns), opened.call_count) == (0, 4, 2), done.stderr
