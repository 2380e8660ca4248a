"""In a partial outage, the doctor and the backup say what to stop, and never stop too much."""

import fcntl
import json
import shlex
import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest

from bkctl.clients.health.outage import Outage, fetch_outage, outage_among
from bkctl.clients.pd_http.store_states import StoreStates
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.doctor.command_line import backup_arguments, through_pd
from bkctl.doctor import stopping
from bkctl.doctor.diagnosis import Diagnosis, Rescue
from bkctl.doctor.restart import PdAccess
from bkctl.doctor.trial import Trial
from bkctl.keys import ALL_KEYS
from bkctl.source.locks import OnlineCluster, Timeout
from bkctl.source.scan.retry.by_cause import _LockWait
from examples.make_store import make_store
from examples.real_cluster import REAL, extract
from tests.support.console import bkctl, process
from tests.support.fake_cluster import web
from tests.support.fake_cluster.cluster import Cluster


@pytest.mark.parametrize(
    ("voters", "serves"),
    [
        ([(1, 3, 4), ()], True),
        ([(1, 2, 3)], False),
        ([(1, 3)], False),
        ([(1, 3, 4), (1, 2, 3)], False),
    ],
)
def test_a_region_needs_a_quorum_of_each_configuration(voters, serves):
    assert (outage_among([(ALL_KEYS.span, voters)], {1, 2}) is None) == serves


def test_a_store_is_down_only_if_pd_and_this_machine_agree(tmp_path):
    with Cluster(tmp_path, stores=3) as cluster:
        stores = cluster.state.stores
        stores[1].state_name = stores[3].state_name = "Disconnected"
        cluster.stop_store(1)
        cluster.stop_store(2)
        assert fetch_outage(cluster.pd_address, None) is None
        stores[2].state_name = "Offline"
        outage = fetch_outage(cluster.pd_address, None)
    assert (outage.keys, outage.serves_most) == (ALL_KEYS, False)


@pytest.mark.parametrize(("uptime", "is_advised"), [(10, True), (1000, False)])
def test_a_restart_loop_is_an_outage_but_a_past_restart_is_not(
    tmp_path, monkeypatch, uptime, is_advised
):
    monkeypatch.setattr(stopping, "_DISCONNECTED_SECONDS", 0)
    looks = iter(({1: 5, 2: 5, 3: 5}, {1: 5, 2: 5, 3: int(time.time()) - uptime}))
    monkeypatch.setattr(
        stopping, "fetch_store_states", lambda *_: StoreStates(started_at=next(looks))
    )
    with Cluster(tmp_path, stores=3) as cluster:
        watch = stopping.ClusterWatch(cluster.pd_address, None, pytest.fail)
        _, advice = watch.conclude(Diagnosis((), Rescue(()), Trial(stopped=frozenset({1}))))
    assert (advice is not None) == is_advised


def test_pd_gets_the_time_to_notice_hosts_that_have_just_died(tmp_path, monkeypatch):
    def notice(seconds):
        for each in (1, 2):
            cluster.state.stores[each].state_name = "Disconnected"
            cluster.stop_store(each)

    monkeypatch.setattr(stopping, "time", SimpleNamespace(monotonic=lambda: 0, sleep=notice))
    with Cluster(tmp_path, stores=3) as cluster:
        watch = stopping.ClusterWatch(cluster.pd_address, None, pytest.fail)
        assert "first stop TiKV" in str(watch.conclude(Diagnosis((), Rescue(()), Trial()))[1])


@pytest.mark.parametrize(
    ("dead", "silent", "hung", "is_advised"),
    [
        ({1}, {2}, {2}, True),
        (set(), {1, 2}, {1, 2}, True),
        (set(), {2}, {2}, False),
        ({1}, {2, 3}, set(), False),  # A firewall hides stores that serve.
    ],
)
def test_pd_gets_the_time_to_notice_stores_that_have_just_hung(
    tmp_path, monkeypatch, dead, silent, hung, is_advised
):
    def notice(seconds):
        for each in dead | hung:
            cluster.state.stores[each].state_name = "Disconnected"

    monkeypatch.setattr(stopping, "time", SimpleNamespace(monotonic=lambda: 0, sleep=notice))
    checks = tuple(
        SimpleNamespace(ident=SimpleNamespace(store_id=n), is_running=n not in dead)
        for n in (1, 2, 3)
    )
    with Cluster(tmp_path, stores=3) as cluster:
        for each in dead | silent:
            cluster.stop_store(each)
        watch = stopping.ClusterWatch(cluster.pd_address, None, pytest.fail)
        found, advice = watch.conclude(Diagnosis(checks, Rescue((), waits_for_locks=True), Trial()))
    assert (advice is not None, found.expected_exit_code) == (is_advised, 0)


@pytest.mark.thorough
@pytest.mark.parametrize("running", [2, pytest.param(3, marks=pytest.mark.thorough)])
def test_without_pd_nothing_is_promised_for_stores_that_may_hang(tmp_path, running):
    extract(REAL / "txn-three/stores.tar.zst", tmp_path)
    options = "--db", tmp_path / "tikv*", "--storage", tmp_path / "repo", "--priority", "normal"
    with ExitStack() as held:
        for number in range(1, running + 1):
            lock = held.enter_context(open(tmp_path / f"tikv{number}/db/LOCK", "a"))
            fcntl.lockf(lock, fcntl.LOCK_EX)
        advice = json.loads(process("doctor", *options, "--jobs", 1, "--json").stdout)
        report = process("doctor", *options, "--jobs", 1).stdout
    assert (advice["expected_exit_code"], advice["stop_first"]) == (None, None)
    assert " --pd http://127.0.0.1:" in advice["online_command"]
    assert "--wait-locks" not in advice["online_command"]
    assert advice["online_command"] in report
    assert "Expect exit code" not in report
    assert "publishes nothing, and exits with code 4" in report
    assert process(*advice["arguments"]).returncode == 0


def test_the_backup_through_pd_has_the_certificates_of_tikv():
    pd = PdAccess(("https://a:1", "https://b:1"), ("/ca", "/cert", "/key"))
    command = " ".join(backup_arguments(through_pd(BackupOptions(), pd), "last"))
    assert "--pd https://a:1,https://b:1 --ca /ca --cert /cert --key /key" in command


@pytest.mark.thorough
def test_a_survivor_must_be_stopped(tmp_path):
    extract(REAL / "txn-three/stores.tar.zst", tmp_path)
    options = "--db", tmp_path / "tikv*", "--storage", tmp_path / "repo", "--priority", "normal"
    with open(tmp_path / "tikv1/db/LOCK", "a") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        report = process("doctor", *options).stdout
        refused = process("backup", *options)
        partial = process("backup", *options, "--skip-damaged")
    assert "first stop TiKV on all stores" in report
    assert (refused.returncode, partial.returncode) == (4, 8), refused.stderr + partial.stderr
    assert refused.stderr.index("tiup cluster stop") < refused.stderr.index("key is locked")
    assert "Expect exit code 0" in report
    assert process(*shlex.split(report.splitlines()[-1])[1:]).returncode == 0


@pytest.mark.usefixtures("one_process")
def test_a_directory_that_cannot_be_created_is_replaced(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_store(tmp_path / "store", 20, 1)
    (tmp_path / "file").touch()
    done = bkctl("doctor", "--db", "store", "--storage", "file/last", "--json")
    assert "file/last cannot be written" in done.stderr
    assert bkctl(*done.document["arguments"]).code == done.document["expected_exit_code"] == 0


@pytest.mark.parametrize("is_chosen", [False, True])
def test_an_outage_shortens_only_the_default_wait_for_locks(is_chosen):
    rescan, outage = mock.Mock(), Outage(ALL_KEYS, 1, 1)
    rescan.reading.stores.sources = [SimpleNamespace(is_live=True)]
    rescan.reading.request.cluster.outage.return_value = outage
    rescan.reading.request.wait_locks = Timeout(600, is_chosen=is_chosen)
    locked = SimpleNamespace(lock=SimpleNamespace(key=b"k", primary=b"p"))
    assert _LockWait(rescan)._lasting_outage([locked]) == (None if is_chosen else outage)


@pytest.mark.parametrize(("silence", "is_stopped"), [(9, False), (60, True)])
@pytest.mark.parametrize(("offline", "clock_lag"), [((1, 2), 3600), ((1, 2, 3), 0)])
def test_a_scale_in_behind_a_firewall_is_no_outage(
    tmp_path, monkeypatch, offline, clock_lag, silence, is_stopped
):
    def with_heartbeat(state, store, listed=web._store):
        found, age = listed(state, store), clock_lag + silence * (store.id in offline)
        found["store"]["last_heartbeat"] = time.time_ns() - age * 10**9
        return found

    monkeypatch.setattr(web, "_store", with_heartbeat)
    with Cluster(tmp_path, stores=3) as cluster:
        for each in offline:
            cluster.state.stores[each].state_name = "Offline"
            cluster.stop_store(each)
        assert OnlineCluster(cluster.pd_address).is_stopped() == is_stopped
