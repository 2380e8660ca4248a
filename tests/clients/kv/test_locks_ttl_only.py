"""Test lock resolution with TiKV 4.0, whose CheckTxnStatus reports only the TTL of a lock."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR
from tests.support.fake_cluster.records import Lock


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stores=1, bounds=[b"m"], version="4.0.16") as cluster:
        yield cluster


@pytest.fixture
def stores(cluster: Cluster) -> Iterator[StoreClient]:
    with PdClient(cluster.pd_address) as pd:
        yield StoreClient(pd)


def _kept_alive(cluster: Cluster, kind: str, *, can_be_pushed: bool = False) -> Lock:
    """Write an expired lock on `a`, whose primary `z` has had heartbeats; return the former."""
    start_ts = cluster.now() - HOUR
    lock = Lock(kind, b"z", start_ts, 3000, min_commit_ts=(start_ts + 1) * can_be_pushed)
    lock = replace(lock, for_update_ts=start_ts) if kind == "S" else lock
    cluster.lock(b"a", lock)
    cluster.lock(b"z", replace(lock, ttl=7200_000))
    return lock


@pytest.mark.parametrize("can_be_pushed", [False, True])
def test_a_read_leaves_the_locks_of_a_live_transaction(
    cluster: Cluster, stores: StoreClient, can_be_pushed: bool
) -> None:
    lock, bypassed = _kept_alive(cluster, "D", can_be_pushed=can_be_pushed), set[int]()
    stays = LockResolver(stores, bypassed).resolve(b"", b"", cluster.now())
    assert (stays is None) == (lock.start_ts in bypassed) == can_be_pushed
    assert set(cluster.locks()) == {b"a", b"z"}


@pytest.mark.parametrize("kind", ["D", "S"])
def test_a_write_leaves_the_locks_of_a_live_transaction(
    cluster: Cluster, stores: StoreClient, kind: str
) -> None:
    lock = _kept_alive(cluster, kind)
    assert LockResolver(stores).end(lock.info(b"a")) is not None
    assert set(cluster.locks()) == {b"a", b"z"}


@pytest.mark.parametrize("ttl", [0, 3000])
@pytest.mark.parametrize("age", [HOUR // 60, HOUR])
def test_an_abandoned_transaction_is_rolled_back_at_its_primary_key(
    cluster: Cluster, stores: StoreClient, ttl: int, age: int
) -> None:
    lock = Lock("D", b"z", cluster.now() - age, ttl)
    for key in (b"a", b"z"):
        cluster.lock(key, lock)
    assert LockResolver(stores).resolve(b"", b"m", cluster.now()) is None
    assert not cluster.locks()
