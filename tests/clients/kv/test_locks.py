"""Locks of dead clients are committed or rolled back according to their transaction status."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

from bkctl.clients.kv import locks
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.orphans import HOUR, draw_orphans, expected
from tests.support.fake_cluster.records import Lock, encode_key
from tests.support.soak import rounds

ROUNDS = rounds(2, soak=80)
_TROUBLE = (Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.MOVE_PEER, Fault.NO_LEADER)
_LOSSES = (Fault.CUT, Fault.LOST_ANSWER)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(ROUNDS))
def test_abandoned_locks_of_every_kind_are_resolved_correctly(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(locks, "_PAGE", draw.choice((1, 3, 1024)))
    monkeypatch.setattr(locks, "_KEYS_AT_A_TIME", draw.choice((1, 256)))
    bounds = [bytes([at]) for at in range(20, 250, draw.choice((15, 60, 200)))]
    with Cluster(tmp_path, stores=2, bounds=bounds, seed=seed) as cluster:
        orphans = draw_orphans(draw, cluster.now() - HOUR, 40)
        for orphan in orphans:
            orphan.leave_in(cluster)
        alive = {orphan.start_ts for orphan in orphans if orphan.is_alive}
        before = {key: lock for key, lock in cluster.locks().items() if lock.start_ts in alive}
        cluster.state.split_keys += [encode_key(key) for each in orphans for key in each.values]
        if seed % 2:
            cluster.faults.often(0.05, *_TROUBLE, *_LOSSES)
        middle = orphans[20].start_ts + 200
        for ts in (middle, cluster.now()):
            with PdClient(cluster.pd_address) as pd:
                stays = LockResolver(StoreClient(pd)).resolve(b"", b"", ts)
            blocking = [lock for lock in before.values() if lock.kind == "P"]
            blocking = [lock for lock in blocking if max(lock.start_ts, lock.min_commit_ts) <= ts]
            assert (stays is None) == (not blocking)
            assert stays is None or stays.start_ts in alive
            assert cluster.contents(ts, ignored=alive) == expected(orphans, ts)
        now = cluster.locks()
        assert {key: now.get(key) for key in before} == before


def test_only_the_range_asked_for_is_resolved(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, bounds=[b"m"]) as cluster:
        orphans = draw_orphans(random.Random(1), cluster.now() - HOUR, 30)
        for orphan in orphans:
            orphan.leave_in(cluster)
        before = cluster.locks()
        with PdClient(cluster.pd_address) as pd:
            assert LockResolver(StoreClient(pd)).resolve(b"zz", b"zzz", cluster.now()) is None
        assert cluster.locks() == before


def test_an_inconsistent_transaction_is_reported_in_one_line(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        start_ts = cluster.now() - HOUR
        cluster.lock(b"a", Lock("P", b"b", start_ts, short_value=b""))
        cluster.lock(b"b", Lock("P", b"c", start_ts, short_value=b""))
        with PdClient(cluster.pd_address) as pd, pytest.raises(ClusterError) as error:
            LockResolver(StoreClient(pd)).resolve(b"", b"", cluster.now())
        assert "primary mismatch" in str(error.value)
        assert "\n" not in str(error.value)
        assert len(cluster.locks()) == 2


@pytest.mark.parametrize("version", ["6.5.2", "8.5.0"])
def test_a_stale_pessimistic_lock_does_not_roll_back_a_committed_key(
    tmp_path: Path, version: str
) -> None:
    with Cluster(tmp_path, stores=1, version=version) as cluster:
        start_ts = cluster.now() - HOUR
        stale = Lock("S", b"secondary", start_ts, for_update_ts=start_ts)
        cluster.lock(b"stale", stale)
        cluster.lock(b"secondary", Lock("P", b"primary", start_ts, short_value=b"2"))
        cluster.commit(b"primary", start_ts, start_ts + 1, b"1")
        with PdClient(cluster.pd_address) as pd:
            resolver = LockResolver(StoreClient(pd))
            assert resolver.end(stale.info(b"stale")) is None
            assert resolver.resolve(b"", b"", cluster.now()) is None
        assert not cluster.locks()
        assert cluster.contents() == {b"primary": b"1", b"secondary": b"2"}


@pytest.mark.parametrize("version", ["6.5.2", "6.5.10", "8.5.0"])
@pytest.mark.parametrize("former_primary", ["unlocked", "locked again"])
def test_a_stale_pessimistic_lock_does_not_end_a_running_transaction(
    tmp_path: Path, version: str, former_primary: str
) -> None:
    with Cluster(tmp_path, stores=1, version=version) as cluster:
        start_ts = cluster.now() - HOUR
        stale = Lock("S", b"former", start_ts, for_update_ts=start_ts)
        cluster.lock(b"primary", Lock("P", b"primary", start_ts, 7200_000, b"1"))
        if former_primary == "locked again":
            cluster.lock(b"former", replace(stale, primary=b"primary"))
        before = cluster.locks()
        cluster.lock(b"stale", stale)
        with PdClient(cluster.pd_address) as pd:
            assert LockResolver(StoreClient(pd)).end(stale.info(b"stale")) is None
        assert cluster.locks() == before


@pytest.mark.parametrize("is_alive", [False, True])
def test_a_pessimistic_lock_lives_as_long_as_its_primary(tmp_path: Path, is_alive: bool) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        start_ts = cluster.now() - HOUR
        lock = Lock("S", b"primary", start_ts, for_update_ts=start_ts)
        cluster.lock(b"primary", replace(lock, ttl=7200_000 if is_alive else 60_000))
        cluster.lock(b"row", lock)
        with PdClient(cluster.pd_address) as pd:
            stays = LockResolver(StoreClient(pd)).end(lock.info(b"row"))
        assert (stays is not None, b"row" in cluster.locks()) == (is_alive, is_alive)
