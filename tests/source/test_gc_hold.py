"""Test that a service GC safe point in PD protects the current and the next backup."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients import settled_tso
from bkctl.errors import ClusterError, UsageError
from bkctl.source import gc_hold
from bkctl.source.gc_hold import HELD_SECONDS, GcHold
from bkctl.source.locks import OnlineCluster
from tests.clients.fake_pd import answering, fake_pd
from tests.conftest import SampleStore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.read_back import backup_of
from tests.support.fake_cluster.records import Lock


def held_in(cluster: Cluster) -> list[tuple[int, int]]:
    """Return the timestamp and the TTL in seconds of each service GC safe point in PD."""
    return list(cluster.placement.service_safe_points.values())


def test_safe_point_protects_this_backup_and_then_the_next(tmp_path: Path) -> None:
    told: list[str] = []
    with Cluster(tmp_path) as cluster:
        cluster.placement.safe_point = 50
        with GcHold(OnlineCluster(cluster.pd_address), 60, told.append) as hold:
            hold.begin(CLUSTER_ID, 100, 200)
            hold.begin(CLUSTER_ID, 100, 200)
            assert held_in(cluster) == [(99, HELD_SECONDS)]
            hold.confirm()
            hold.move_on()
        assert held_in(cluster) == [(199, 60)]
        with GcHold(OnlineCluster(cluster.pd_address), 60, told.append) as hold:
            hold.begin(CLUSTER_ID, 0, 300)
        # Not published: the same is kept for --resume.
        assert held_in(cluster) == [(199, 60), (299, 60)]
    assert not told


def test_gc_that_has_already_passed_is_reported(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.placement.safe_point = 100
        living = OnlineCluster(cluster.pd_address)
        with GcHold(living, 60, pytest.fail) as hold:
            hold.begin(CLUSTER_ID, 100, 200)  # just in time
        assert held_in(cluster) == [(100, 60)]
        for window, says in [
            ((99, 200), "later than the start timestamp 99"),
            ((0, 99), "later than --end-ts"),
        ]:
            with GcHold(living, 60, pytest.fail) as hold, pytest.raises(UsageError, match=says):
                hold.begin(CLUSTER_ID, *window)
        with GcHold(living, 60, pytest.fail) as hold, pytest.raises(UsageError, match="cluster 5;"):
            hold.begin(5, 100, 200)
        assert held_in(cluster) == [(100, 60)]


def test_new_snapshot_is_rejected_after_the_safe_point_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gc_hold, "_MARGIN_SECONDS", HELD_SECONDS)
    with (
        Cluster(tmp_path) as cluster,
        GcHold(OnlineCluster(cluster.pd_address), 60, pytest.fail) as hold,
    ):
        hold.begin(CLUSTER_ID, 100, 200)
        hold.confirm()
        cluster.placement.service_safe_points.clear()
        cluster.placement.safe_point = 101
        with pytest.raises(ClusterError, match="set again: the GC safe point 101"):
            hold.confirm()


@pytest.mark.thorough
def test_backup_sets_the_safe_point_silently(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(b"k", cluster.now(), start := cluster.now(), b"v")
        pd = ("--pd", cluster.pd_address)
        done = backup_of(cluster, "a", *pd, "--gc-ttl", "25h")
        assert (done.returncode, done.stderr.count("garbage")) == (0, 0), done.stderr
        ((point, seconds),) = held_in(cluster)
        assert (start <= point < cluster.now(), seconds) == (True, 25 * 3600)
        cluster.lock(b"k", Lock("P", b"k", cluster.now(), ttl=600_000, short_value=b"v"))
        failed = backup_of(cluster, "b", *pd, "--start-ts", point + 1, "--wait-locks", "0s")
        assert failed.returncode == 4
        assert held_in(cluster)[1:] == [(point, 300)]
        cluster.placement.service_safe_points.clear()
        backup_of(cluster, "c", *pd, "--gc-ttl", "0s", "--wait-locks", "0s")
        assert not held_in(cluster)


def test_backup_continues_if_pd_serves_only_http(
    sample_store: SampleStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gc_hold, "_PD_SECONDS", 0.2)
    monkeypatch.setattr(settled_tso, "_PD_SECONDS", 0.2)
    arguments = ("backup", "--db", sample_store.path, "--region-map", "none", "--progress", "none")
    with fake_pd(answering(b'{"gc_safe_point": 1}')) as pd:
        done = bkctl(*arguments, "--storage", tmp_path / "r", "--pd", pd.address)
    assert done.code == 0, done.stderr
    assert "so GC may remove versions that are still needed: " in done.stderr
    assert "so this machine's clock is used: " in done.stderr


@pytest.mark.thorough
def test_advice_fits_an_application_that_runs_its_own_gc(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(b"myjfs\xfdk", start := cluster.now(), cluster.now(), b"v")
        pd = ("--pd", cluster.pd_address)
        for name in "ab":
            done = backup_of(cluster, name, *pd, "--incremental", "--gc-ttl", "25h")
            cluster.placement.safe_point = cluster.now()
            data = cluster.state.stores[1].data
            cluster._write(
                b"m", [Change("write", key, None) for key, _ in data.scan("write", b"z", b"{")]
            )
        cluster.commit(b"myjfs\xfdk", cluster.now(), cluster.now(), b"v")
        assert (done.returncode, "Nothing needs to be done" in done.stderr) == (0, True)
        assert "--gc-ttl" not in done.stderr
        for stores in ((), ("--db", cluster.store_path(1))):
            refused = bkctl("changes", *stores, *pd, "--start-ts", start)
            assert (refused.code, "the GC safe point is" in refused.stderr) == (2, True)
            assert "SET GLOBAL" not in refused.stderr
