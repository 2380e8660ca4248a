"""Test that running transactions are pushed past a read's timestamp, as TiKV's readers do."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from bkctl.clients.kv import locks
from bkctl.clients.kv.locks import LockResolver, OpenLock
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR
from tests.support.fake_cluster.records import Lock


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stores=1, bounds=[b"m"]) as cluster:
        yield cluster


def running(cluster: Cluster) -> Lock:
    """Lock three secondary keys for a new transaction, and return its unwritten primary lock."""
    start_ts = cluster.now()
    lock = Lock("P", b"z", start_ts, ttl=600_000, short_value=b"v", min_commit_ts=start_ts + 1)
    for key in (b"a", b"b", b"c"):
        cluster.lock(key, lock)
    cluster.advance(1)
    return lock


def resolve(cluster: Cluster, ts: int, bypassed: set[int]) -> OpenLock | None:
    with PdClient(cluster.pd_address) as pd:
        return LockResolver(StoreClient(pd), bypassed).resolve(b"", b"m", ts)


def test_a_running_transaction_is_pushed_and_keeps_its_locks(cluster: Cluster) -> None:
    lock, bypassed = running(cluster), set[int]()
    cluster.lock(b"z", lock)
    ts = cluster.now()
    assert resolve(cluster, ts, bypassed) is None
    assert bypassed == {lock.start_ts}
    assert len(cluster.locks()) == 4
    assert cluster.locks()[b"z"].min_commit_ts > ts


@pytest.mark.parametrize(
    "case", ["async commit", "async commit without a primary", "no min_commit_ts", "future"]
)
def test_a_transaction_that_cannot_be_pushed_is_left_alone(cluster: Cluster, case: str) -> None:
    lock, bypassed = running(cluster), set[int]()
    if case == "no min_commit_ts":
        lock = replace(lock, min_commit_ts=0)
    if case == "async commit without a primary":
        cluster.lock(b"a", replace(lock, is_async=True))
    else:
        cluster.lock(b"z", replace(lock, is_async=case == "async commit"))
    before = cluster.locks()
    assert resolve(cluster, cluster.now() + HOUR * (case == "future"), bypassed) is not None
    assert (bypassed, cluster.locks()) == (set(), before)


@pytest.mark.parametrize("is_later", [False, True])
def test_only_a_later_commit_is_bypassed(cluster: Cluster, is_later: bool) -> None:
    lock, bypassed, ts = running(cluster), set[int](), cluster.now()
    cluster.commit(b"z", lock.start_ts, ts + is_later, b"v")
    assert resolve(cluster, ts, bypassed) is None
    assert (len(bypassed), len(cluster.locks())) == ((1, 3) if is_later else (0, 0))


def test_an_abandoned_lock_behind_a_large_transaction_is_resolved(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "_PAGE", 2)
    cluster.lock(b"z", running(cluster))
    cluster.lock(b"d", Lock("P", b"d", cluster.now() - HOUR, short_value=b"v"))
    bypassed, ts = set[int](), cluster.now()
    assert resolve(cluster, ts, bypassed) is None
    assert b"d" not in cluster.locks()
