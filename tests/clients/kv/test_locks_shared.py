"""Shared locks, which foreign key checks take since 8.5.6, hide no other lock and end nothing."""

from __future__ import annotations

import pytest

from bkctl.clients.kv import locks
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR
from tests.support.fake_cluster.records import Lock
from tests.support.fake_cluster.transactions import Ending, flushed_lock

MINUTE = HOUR // 60


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, stores=1, bounds=[b"m"]) as made:
        yield made


def share(cluster, key, holders=1):
    now = cluster.now()
    cluster.share_lock(key, [Lock("S", b"child", now - number) for number in range(holders)])


def resolve(cluster, bypassed=None):
    with PdClient(cluster.pd_address) as pd:
        return LockResolver(StoreClient(pd), bypassed).resolve(b"", b"", cluster.now())


@pytest.mark.parametrize("holders", [1, 3, 4, 9])
def test_a_page_that_shared_locks_fill_is_not_the_regions_end(cluster, monkeypatch, holders):
    monkeypatch.setattr(locks, "_PAGE", 4)
    start_ts = cluster.now() - HOUR
    for key in b"a", b"b":
        share(cluster, key, holders)
    cluster.commit(b"z", start_ts, start_ts + 1, b"primary")
    cluster.lock(b"c", Lock("P", b"z", start_ts, short_value=b"secondary"))
    assert resolve(cluster) is None
    assert cluster.contents() == {b"c": b"secondary", b"z": b"primary"}


@pytest.mark.parametrize("pushes", [False, True])
@pytest.mark.parametrize("is_committed", [False, True])
def test_an_abandoned_transaction_ends_under_a_shared_lock_on_its_primary_key(
    cluster, pushes, is_committed
):
    start_ts = cluster.now() - HOUR
    if is_committed:
        cluster.commit(b"z", start_ts, start_ts + 1, b"primary")
    cluster.lock(b"c", Lock("P", b"z", start_ts, short_value=b"secondary"))
    share(cluster, b"z")
    assert resolve(cluster, set() if pushes else None) is None
    assert cluster.contents() == ({b"c": b"secondary", b"z": b"primary"} if is_committed else {})


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize(("is_bulk", "age"), [(False, 0), (False, 5 * MINUTE), (True, 5 * HOUR)])
def test_a_transaction_that_may_run_is_neither_bypassed_nor_rolled_back(
    cluster, is_committed, is_bulk, age
):
    start_ts, bypassed = cluster.now() - age, set()
    if is_committed:
        cluster.commit(b"z", start_ts, start_ts + 1, b"primary")
    ordinary = Lock("P", b"z", start_ts, short_value=b"secondary")
    cluster.lock(b"c", flushed_lock(b"z", start_ts, b"secondary") if is_bulk else ordinary)
    share(cluster, b"z")
    assert "a shared lock on its primary key" in str(resolve(cluster, bypassed))
    assert not bypassed
    assert Ending(cluster.state.stores[1].data, start_ts).end_at(b"z").commit_ts != 0

    cluster.share_lock(b"z", None)
    assert resolve(cluster, bypassed) is None
    assert (start_ts in bypassed) != is_committed
    assert (b"c" in cluster.contents(ignored=bypassed)) == is_committed
