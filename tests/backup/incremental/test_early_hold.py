"""Test that GC is held back before any store is opened."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bkctl.errors import SourceError
from bkctl.raft.stores import LocalStores
from bkctl.source.gc_hold import HELD_SECONDS, GcHold
from bkctl.source.locks import OnlineCluster
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.records import Lock


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(b"k", cluster.now(), cluster.now(), b"v")
        yield cluster


def points(cluster: Cluster) -> list[int]:
    return sorted(point for point, _ in cluster.placement.service_safe_points.values())


def held_at_opening(cluster: Cluster, *args: object) -> tuple[list[int], Outcome]:
    """Run a command that fails to open its store; return the safe points that were set by then."""
    seen: list[list[int]] = []

    def refuse(*_: Any, **__: Any) -> None:
        seen.append(points(cluster))
        raise SourceError("the store is unreadable")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalStores, "__init__", refuse)
        done = bkctl(*args, "--db", cluster.store_path(1), "--pd", cluster.pd_address)
    assert seen, done.stderr
    return seen[0], done


def backup(tmp_path: Path, *more: object) -> tuple[object, ...]:
    return ("backup", "--region-map", "store", "--storage", tmp_path / "r", "--jobs", 1, *more)


def test_the_oldest_timestamp_that_gc_has_not_passed_is_reserved(cluster: Cluster) -> None:
    cluster.placement.safe_point = 100
    with GcHold(OnlineCluster(cluster.pd_address), 60, pytest.fail) as hold:
        assert hold.reserve((0, 300)) == CLUSTER_ID
        assert (points(cluster), hold.is_set) == ([299], False)
        for timestamps, held in [((400, 50), 299), ((50, 200, 150), 149), ((99, 100), 100)]:
            hold.reserve(timestamps)
            assert list(cluster.placement.service_safe_points.values()) == [(held, HELD_SECONDS)]
        assert hold.begin(CLUSTER_ID, 200, 300)
    assert list(cluster.placement.service_safe_points.values()) == [(199, 60)]


@pytest.mark.parametrize("command", ["backup", "part", "round", "export", "changes"])
def test_gc_is_held_while_the_store_is_opened(
    cluster: Cluster, tmp_path: Path, command: str
) -> None:
    before = cluster.now()
    args = {
        "backup": backup(tmp_path, "--gc-ttl", "25h"),
        "part": backup(tmp_path, "--part", "--end-ts", before),
        "round": backup(tmp_path, "--part"),
        "export": ("export", "--to", tmp_path / "out", "--jobs", 1),
        "changes": ("changes", "--start-ts", before),
    }[command]
    (point,), done = held_at_opening(cluster, *args)
    assert before - 1 <= point < cluster.now()
    assert "the store is unreadable" in done.stderr
    assert not points(cluster)


@pytest.mark.thorough
def test_the_backups_that_may_be_continued_are_held_too(cluster: Cluster, tmp_path: Path) -> None:
    own = ("--db", cluster.store_path(1), "--pd", cluster.pd_address)
    base = cluster.now()
    assert bkctl(*backup(tmp_path, "--end-ts", base), *own).code == 0
    cluster.lock(b"k", Lock("P", b"k", cluster.now(), ttl=600_000, short_value=b"v"))
    unfinished = cluster.now()
    assert bkctl(*backup(tmp_path, "--end-ts", unfinished, "--no-resolve-locks"), *own).code == 4
    cluster.placement.service_safe_points.clear()
    assert held_at_opening(cluster, *backup(tmp_path, "--incremental"))[0] == [base - 1]
    assert held_at_opening(cluster, *backup(tmp_path, "--resume"))[0] == [unfinished - 1]
    cluster.placement.safe_point = unfinished
    assert held_at_opening(cluster, *backup(tmp_path, "--incremental"))[0][0] >= unfinished
