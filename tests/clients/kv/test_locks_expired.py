"""Test that a running transaction whose locks look expired survives, and a dead one ends."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR
from tests.support.fake_cluster.records import Lock
from tests.support.fake_cluster.transactions import Ending, flushed_lock

SECOND = HOUR // 3600


class Stage:
    """A cluster whose clock moves on during a wait. `meanwhile` then gets the seconds waited."""

    def __init__(self, cluster: Cluster, pd: PdClient) -> None:
        self.cluster, self.stores, self.waited = cluster, StoreClient(pd), 0.0
        self.meanwhile: Callable[[float], None] = lambda waited: None

    def wait(self, seconds: float) -> None:
        self.cluster.advance(seconds)
        self.waited += seconds
        self.meanwhile(self.waited)

    def start(self, kind: str, age: int, *, has_primary: bool = True) -> Lock:
        """Write the first locks of a transaction that started `age` ago. Its primary key is `z`."""
        lock = flushed_lock(b"z", self.cluster.now() - age, b"new")
        if kind == "large":
            lock = replace(lock, txn_size=200_000, rest=b"")
        for key in (b"a", b"b", b"z")[: 2 + has_primary]:
            self.cluster.lock(key, lock)
        return lock

    def is_rolled_back(self, lock: Lock) -> bool:
        ending = Ending(self.cluster.state.stores[1].data, lock.start_ts)
        return ending.end_at(lock.primary).commit_ts == 0

    def is_unblocked(self, how: str, lock: Lock) -> bool:
        """Meet the lock as a caller that needs it gone."""
        resolver = LockResolver(self.stores)
        if how == "write":
            return resolver.end(lock.info(b"a")) is None
        return resolver.resolve(b"", b"", self.cluster.now()) is None


@pytest.fixture
def stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stage]:
    with Cluster(tmp_path, stores=1, bounds=[b"m"]) as cluster, PdClient(cluster.pd_address) as pd:
        made = Stage(cluster, pd)
        monkeypatch.setattr(PdClient, "wait", lambda self, seconds: made.wait(seconds))
        yield made


@pytest.mark.parametrize("has_primary", [True, False])
@pytest.mark.parametrize(
    ("kind", "age"), [("bulk", 0), ("bulk", 28 * SECOND), ("bulk", 23 * HOUR), ("large", HOUR // 8)]
)
def test_a_reader_bypasses_first_locks_without_waiting(
    stage: Stage, kind: str, age: int, has_primary: bool
) -> None:
    lock, bypassed = stage.start(kind, age, has_primary=has_primary), set[int]()
    keys, ts = set(stage.cluster.locks()), stage.cluster.now()
    resolver = LockResolver(stage.stores, bypassed)
    assert resolver.resolve(b"", b"", ts) is None
    assert (bypassed, resolver.ended, stage.waited) == ({lock.start_ts}, 0, 0)
    assert set(stage.cluster.locks()) == keys
    assert not stage.is_rolled_back(lock)
    assert not has_primary or stage.cluster.locks()[b"z"].min_commit_ts > ts


@pytest.mark.parametrize("has_primary", [True, False])
@pytest.mark.parametrize(("kind", "age"), [("bulk", 25 * HOUR), ("large", HOUR // 5)])
def test_a_reader_rolls_back_after_the_grace_period(
    stage: Stage, kind: str, age: int, has_primary: bool
) -> None:
    lock, bypassed = stage.start(kind, age, has_primary=has_primary), set[int]()
    resolver = LockResolver(stage.stores, bypassed)
    assert resolver.resolve(b"", b"", stage.cluster.now()) is None
    assert (bypassed, resolver.ended, stage.waited, stage.cluster.locks()) == (set(), 1, 0, {})
    assert stage.is_rolled_back(lock)


@pytest.mark.parametrize("ttl", [0, 3000])
def test_an_expired_transaction_that_cannot_be_pushed_is_rolled_back(
    stage: Stage, ttl: int
) -> None:
    lock = Lock("P", b"z", stage.cluster.now() - 5 * SECOND, ttl, b"new")
    for key in (b"a", b"z"):
        stage.cluster.lock(key, lock)
    assert LockResolver(stage.stores, set()).resolve(b"", b"m", stage.cluster.now()) is None
    assert (stage.cluster.locks(), stage.is_rolled_back(lock)) == ({}, True)


def test_a_committed_bulk_dml_is_completed_and_not_counted_as_abandoned(stage: Stage) -> None:
    lock = stage.start("bulk", HOUR, has_primary=False)
    stage.cluster.commit(b"z", lock.start_ts, stage.cluster.now(), b"new")
    resolver = LockResolver(stage.stores, set())
    assert (resolver.resolve(b"", b"", stage.cluster.now()), resolver.ended) == (None, 0)
    assert stage.cluster.contents() == dict.fromkeys((b"a", b"b", b"z"), b"new")


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["write", "read"])
@pytest.mark.parametrize("sign", ["heartbeat", "late primary", "primary flushed again"])
def test_a_caller_that_cannot_push_spares_a_running_bulk_dml(
    stage: Stage, how: str, sign: str
) -> None:
    lock = stage.start("bulk", HOUR, has_primary=sign != "late primary")
    beaten = replace(lock, ttl=7200_000)
    writes = {
        "heartbeat": {10: beaten},
        "late primary": {15: lock, 25: beaten},
        "primary flushed again": {
            at: flushed_lock(b"z", lock.start_ts, b"v", at) for at in (5, 10)
        },
    }[sign]

    def write(waited: float) -> None:
        if waited in writes:
            stage.cluster.lock(b"z", writes[int(waited)])

    stage.meanwhile = write
    assert not stage.is_unblocked(how, lock)
    assert (set(stage.cluster.locks()), stage.is_rolled_back(lock)) == ({b"a", b"b", b"z"}, False)


@pytest.mark.parametrize("how", ["write", "read"])
@pytest.mark.parametrize("has_primary", [True, False])
def test_a_caller_that_cannot_push_rolls_back_a_silent_bulk_dml(
    stage: Stage, how: str, has_primary: bool
) -> None:
    lock = stage.start("bulk", HOUR, has_primary=has_primary)
    assert stage.is_unblocked(how, lock)
    assert (stage.cluster.locks(), stage.is_rolled_back(lock)) == ({}, True)
    assert 10 < stage.waited <= 20
