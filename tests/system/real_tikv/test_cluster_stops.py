"""A backup is published although all stores stop while it runs."""

from __future__ import annotations

import contextlib
import fcntl
import re
import struct

import pytest

from bkctl.backup import pipeline
from bkctl.clients import settled_tso
from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http import pd_server
from bkctl.errors import ClusterError
from bkctl.source import gc_hold, locks
from bkctl.source.plan import pd_safe_point
from bkctl.source.plan.open_stores import open_request
from bkctl.source.scan.retry import by_cause
from bkctl.store.open_store import Source, SourceOptions
from tests.support.console import bkctl
from tests.support.fake_cluster import cluster as fake
from tests.support.fake_cluster import placement, web
from tests.support.real_stores import acked_writes, unpack

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


class Site:
    """Real stores that appear to run, with a fake PD that knows them."""

    def __init__(self, stack, stores, folder, monkeypatch):
        self.stores, self.storage, self._monkeypatch = stores, folder / "repo", monkeypatch
        self._running, self._pd = (stack.enter_context(contextlib.ExitStack()) for _ in range(2))
        idents = []
        for each in stores:
            with Source(SourceOptions(each)) as source:
                idents.append(source.ident)
        for module in (fake, placement, web):
            monkeypatch.setattr(module, "CLUSTER_ID", idents[0].cluster_id)
        (folder / "fake").mkdir()
        self.cluster = self._pd.enter_context(fake.Cluster(folder / "fake", stores=3))
        self.with_pd = "--pd", self.cluster.pd_address
        for each, ident in zip(stores, idents, strict=True):
            config, store = each / "last_tikv.toml", self.cluster.state.stores.get(ident.store_id)
            if store is not None and config.exists():
                config.write_text(re.sub(r"127\.0\.0\.1:\d+", store.address, config.read_text()))
            # Unlike TiKV's kind of lock, this one is visible to the process that holds it.
            file = self._running.enter_context((each / "db/LOCK").open("a"))
            fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))

    def stop(self, *, with_pd):
        self._running.close()
        if with_pd:
            self._pd.close()
            return
        for store in self.cluster.state.stores.values():
            self.cluster.stop_store(store.id)
            store.state_name = "Disconnected"

    def stop_before(self, step, *, with_pd=False):
        original = getattr(pipeline, step)

        def stopping(*args):
            self._monkeypatch.setattr(pipeline, step, original)
            self.stop(with_pd=with_pd)
            return original(*args)

        self._monkeypatch.setattr(pipeline, step, stopping)

    def backup(self, *options):
        return bkctl("backup", "--db", *self.stores, "--storage", self.storage, *options)

    def lacking(self):
        found = bkctl("scan", "--storage", self.storage, "--limit", 0, "--json").document["pairs"]
        saved = {bytes.fromhex(each["key"]): bytes.fromhex(each["value"]) for each in found}
        newest = {key: value for key, value, _ in acked_writes("txn-three")}
        return [key for key, value in newest.items() if saved.get(key) != value]


@pytest.fixture
def site(tmp_path, monkeypatch):
    for module in (gc_hold, locks):
        monkeypatch.setattr(module, "_PD_SECONDS", 2.0)
    monkeypatch.setattr(pd_server, "_RETRY_SECONDS", 0)
    with contextlib.ExitStack() as stack:
        yield Site(stack, unpack("txn-three", tmp_path), tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("step", "has_pd"), [("check_regions", True), ("run_plan", True), ("run_plan", False)]
)
def test_the_stopped_stores_decide_the_locks(site, step, has_pd):
    site.stop_before(step)
    done = site.backup(*site.with_pd * has_pd)
    assert done.code == 0, done.stderr
    assert "read from the stopped stores" in done.stderr
    assert site.lacking() == []


def test_pd_gets_time_to_notice_stores_that_stop_before_their_snapshots(site, monkeypatch):
    def stop_unnoticed(*args):
        site.stop(with_pd=False)
        for store in site.cluster.state.stores.values():
            store.state_name = "Up"
        return open_request(*args)

    def notice(*_):
        for store in site.cluster.state.stores.values():
            store.state_name = "Disconnected"

    monkeypatch.setattr("bkctl.source.stores.open_request", stop_unnoticed)
    monkeypatch.setattr(by_cause, "pause_for", notice)
    monkeypatch.setattr(locks.AskCluster, "__call__", lambda *_: pytest.fail("no store can answer"))
    done = site.backup(*site.with_pd)
    assert done.code == 0, done.stderr
    assert "read from the stopped stores" in done.stderr
    assert site.lacking() == []


@pytest.mark.parametrize("has_hold_expired", [False, True])
def test_tidbs_safe_point_replaces_a_pd_that_has_stopped_too(site, monkeypatch, has_hold_expired):
    monkeypatch.setattr(pd_safe_point, "stored_safe_point", lambda stores: 1)
    monkeypatch.setattr(gc_hold, "_MARGIN_SECONDS", gc_hold.HELD_SECONDS * has_hold_expired)
    site.stop_before("run_plan", with_pd=True)
    done = site.backup(*site.with_pd)
    assert done.code == 0, done.stderr
    assert site.lacking() == []


def test_without_any_safe_point_the_advice_gets_a_backup(site):
    site.stop_before("run_plan", with_pd=True)
    done = site.backup(*site.with_pd)
    assert done.code == 1, done.stderr
    assert "run the command again, with no --pd" in done.stderr
    assert site.backup().code == 0
    assert site.lacking() == []


def test_stopped_stores_are_refused_if_pd_cannot_say_that_it_has_them(site, monkeypatch):
    def fail(self):
        raise ClusterError("PD does not answer")

    site.stop(with_pd=False)
    monkeypatch.setattr(PdClient, "tombstone_states", fail)
    done = site.backup(*site.with_pd)
    assert (done.code, "PD has not removed these" in done.stderr) == (1, True), done.stderr
    assert locks.WITHOUT_PD in done.stderr


def test_locks_are_not_waited_for_if_neither_a_store_nor_pd_runs(site):
    site.stop(with_pd=False)
    site.stop_before("run_plan", with_pd=True)
    done = site.backup(*site.with_pd)
    assert done.code == 4, done.stderr
    assert locks.WITHOUT_PD in done.stderr
    assert "stop TiKV" not in done.stderr


def test_a_stop_that_pd_has_not_fully_noticed_is_not_advised(site, monkeypatch):
    monkeypatch.setattr(settled_tso, "IN_FLIGHT", 0)
    site.stop(with_pd=False)
    site.cluster.state.stores[1].state_name = "Up"
    done = site.backup(*site.with_pd)
    assert done.code == 0, done.stderr
    assert "stop TiKV" not in done.stderr
