"""Test how the fake cluster resolves abandoned transactions, following TiKV's own tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import (
    Action,
    CheckTxnStatusRequest,
    CheckTxnStatusResponse,
    ResolveLockRequest,
)
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock
from tests.support.fake_cluster.requests import Caller, context_of

_START = 100 << 18
_LATER = 5000 << 18


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stores=2) as cluster:
        yield cluster


@pytest.fixture
def caller(cluster: Cluster) -> Iterator[Caller]:
    with Caller(cluster) as caller:
        yield caller


def _check(
    cluster: Cluster, caller: Caller, current_ts: int, **more: bool
) -> CheckTxnStatusResponse:
    region = cluster.regions[0]
    request = CheckTxnStatusRequest(
        context=context_of(region),
        primary_key=b"p",
        lock_ts=_START,
        current_ts=current_ts,
        verify_is_primary=True,
        **more,
    )
    return caller.leader_of(region).KvCheckTxnStatus(request)


def test_leaves_a_living_lock_alone_and_rolls_a_dead_one_back(
    cluster: Cluster, caller: Caller
) -> None:
    cluster.lock(b"p", Lock("P", b"p", _START, short_value=b"1"))
    cluster.lock(b"s", Lock("P", b"p", _START, short_value=b"2"))
    assert _check(cluster, caller, _START + 1).lock_ttl == 3000
    assert _check(cluster, caller, _LATER).action == Action.TTLExpireRollback
    again = _check(cluster, caller, _LATER)
    assert (again.lock_ttl, again.commit_version, again.action) == (0, 0, Action.NoAction)
    _resolve(cluster, caller, 0)
    assert cluster.contents() == {}


def test_commits_what_the_primary_committed(cluster: Cluster, caller: Caller) -> None:
    cluster.lock(b"s", Lock("P", b"p", _START), b"long" * 100)
    cluster.commit(b"p", _START, _START + 9, b"1")
    assert _check(cluster, caller, _LATER).commit_version == _START + 9
    _resolve(cluster, caller, _START + 9)
    assert cluster.contents() == {b"p": b"1", b"s": b"long" * 100}
    assert cluster.contents(_START + 8) == {}


def test_tells_of_a_primary_that_is_gone(cluster: Cluster, caller: Caller) -> None:
    assert _check(cluster, caller, _LATER).error.txn_not_found.start_ts == _START
    pessimistic = _check(
        cluster, caller, _LATER, rollback_if_not_exist=True, resolving_pessimistic_lock=True
    )
    assert pessimistic.action == Action.LockNotExistDoNothing
    gone = _check(cluster, caller, _LATER, rollback_if_not_exist=True)
    assert gone.action == Action.LockNotExistRollback


def test_ends_async_transactions_by_their_secondaries(cluster: Cluster, caller: Caller) -> None:
    primary = Lock("P", b"p", _START, short_value=b"1", min_commit_ts=_START + 3, is_async=True)
    cluster.lock(b"p", primary)
    cluster.lock(b"s", primary)
    assert _check(cluster, caller, _LATER).lock_ttl == 3000
    region = cluster.regions[0]

    def check(*keys: bytes) -> kvrpcpb_pb2.CheckSecondaryLocksResponse:
        request = kvrpcpb_pb2.CheckSecondaryLocksRequest(
            context=context_of(region), keys=keys, start_version=_START
        )
        return caller.leader_of(region).KvCheckSecondaryLocks(request)

    assert [lock.min_commit_ts for lock in check(b"s").locks] == [_START + 3]
    missing = check(b"s", b"t")
    assert (len(missing.locks), missing.commit_ts) == (0, 0)


def _resolve(cluster: Cluster, caller: Caller, commit_ts: int) -> None:
    region = cluster.regions[0]
    request = ResolveLockRequest(
        context=context_of(region), start_version=_START, commit_version=commit_ts
    )
    assert caller.leader_of(region).KvResolveLock(request) == kvrpcpb_pb2.ResolveLockResponse()
