"""A command waits for a running log's next flush, but not for a log that has stopped."""

from __future__ import annotations

import shutil
import uuid
from types import SimpleNamespace

import pytest

from bkctl.clients.etcd.log_state import read_idle_state
from bkctl.clients.pd import PdClient
from bkctl.codec.tso import compose
from bkctl.commands.runtime import log_wait
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.pitr.scenes import PLAIN, Scene
from tests.support.pitr.ways_out import follow

pytestmark = pytest.mark.usefixtures("one_process")

CHECKPOINT, WANTED = compose(10_000), compose(20_000)
GET = "get", row_key(PLAIN, 3).hex(), "--at"
CHANGES = "changes", "--filter", "shop.plain", "--start-ts", 10, "--end-ts"
UNDO = "undo", "--filter", "shop.empty", "--start-ts", 10, "--end-ts"


@pytest.fixture
def site(tmp_path, monkeypatch):
    scene = Scene(tmp_path)
    scene.write(PLAIN, 3, CHECKPOINT - 5)
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(CHECKPOINT)
    site = SimpleNamespace(now=30.0, flushes_at=float("inf"), source=source)

    def sleep(seconds):
        site.now += seconds
        if site.now >= site.flushes_at:
            scene.write(PLAIN, 3, WANTED - 5)
            scene.log.finish(WANTED + 1)

    site.scene = scene
    monkeypatch.setattr(log_wait, "time", lambda: site.now)
    monkeypatch.setattr(log_wait, "sleep", sleep)
    return site


@pytest.mark.parametrize("words", [GET, CHANGES, UNDO], ids=["get", "changes", "undo"])
def test_the_next_flush_is_awaited(site, words):
    site.flushes_at = 40
    done = bkctl(*words, WANTED, *site.source)
    assert "br operator force-flush" in done.stderr
    assert site.now == 42
    again = bkctl(*words, WANTED, *site.source)
    assert (done.code, done.stdout) == (again.code, again.stdout)
    assert done.code in (0, 8), done.stderr
    assert "waiting" not in again.stderr


def flush_without_checkpoint(site):
    folder = site.scene.log.folder
    shutil.rmtree(folder / "v1/global_checkpoint")
    (meta,) = folder.glob("v1/backupmeta/*")
    meta.rename(meta.with_stem(f"{WANTED}-{uuid.UUID(int=1)}"))


def test_the_first_checkpoint_is_awaited_after_the_first_flush(site):
    flush_without_checkpoint(site)
    site.flushes_at = 40
    done = bkctl(*GET, WANTED, *site.source)
    assert (site.now, "has no checkpoint" in done.stderr) == (42, False)
    assert done.code in (0, 8), done.stderr


@pytest.mark.parametrize("command", ["get", "changes", "undo", "export", "restore"])
def test_skip_damaged_does_not_wait_for_the_first_checkpoint(site, tmp_path, command):
    flush_without_checkpoint(site)
    others = command, "--to", tmp_path / "out", "--at"
    words = {"get": GET, "changes": CHANGES, "undo": UNDO}.get(command, others)
    done = bkctl(*words, WANTED, *site.source, "--skip-damaged")
    assert (done.code, site.now) == (8, 30), done.stderr
    assert "has no checkpoint" in done.stdout + done.stderr


@pytest.mark.parametrize(("state", "ends_at"), [("", 321), ("stopped", 30)])
def test_a_task_that_stops_before_its_first_checkpoint_is_read(site, monkeypatch, state, ends_at):
    flush_without_checkpoint(site)
    monkeypatch.setattr(log_wait, "_idle_state", lambda *_: state)
    refused = bkctl(*GET, WANTED, *site.source, "--json")
    assert ("and add --skip-damaged" in refused.stderr) == (not state)
    assert follow(refused, 5).document["value"]
    assert site.now == ends_at


def test_skip_damaged_refuses_a_time_after_the_files_of_a_new_log(site):
    flush_without_checkpoint(site)
    done = bkctl(*GET, compose(25_000), *site.source, "--skip-damaged")
    assert (done.code, f"--at {WANTED}" in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize(("now", "ends_at"), [(300, 312), (315, 315)])
@pytest.mark.parametrize("words", [GET, CHANGES], ids=["get", "changes"])
def test_the_wait_ends_when_the_flush_is_overdue(site, words, now, ends_at):
    site.now = now
    done = bkctl(*words, WANTED, *site.source)
    assert (done.code, site.now) == (2, ends_at)
    assert "repeat this command" in done.stderr
    assert f"{words[-1]} {CHECKPOINT}" in done.stderr


@pytest.mark.parametrize(("now", "at"), [(30, compose(3600_000)), (3600, WANTED)])
def test_a_future_time_and_an_old_log_are_refused_at_once(site, now, at):
    site.now = now
    assert (bkctl(*GET, at, *site.source).code, site.now) == (2, now)


def test_the_cluster_knows_whether_its_task_runs(tmp_path):
    task = {b"/tidb/br-stream/info/a": b"\x10\x05", b"/tidb/br-stream/ranges/a/t": b"u"}
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        cluster.placement.etcd = task
        own, restarted, earlier, later = (5, 9), (2, 9), (2, 4), (6, 9)
        states = [read_idle_state(pd, *log) for log in (own, restarted, earlier, later)]
        assert states == ["", "", "stopped", "stopped"]
        cluster.placement.etcd = task | {b"/tidb/br-stream/pause/a": b""}
        assert read_idle_state(pd, *own) == "paused"
