"""Test that locked ranges are retried until the store has applied the cluster's resolution."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.clients.kv import locks
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.source.locks import AskCluster, OnlineCluster, Timeout, resolve_locks
from bkctl.source.results import LOCKED, RangeFailure, RunResult
from bkctl.verdict.notice import routine
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.records import Lock
from tests.support.source.clock import Time


def _range(number: int) -> BackupRange:
    region = Region(number, b"", b"", RegionEpoch(1, 1), (), None)
    return BackupRange(region, bytes([number]), bytes([number + 1]), is_raw=True, store_index=0)


def _locked(*numbers: int) -> list[RangeFailure]:
    return [RangeFailure(_range(number), LOCKED, "key is locked") for number in numbers]


class Store:
    """A fake store whose resolved lock in Region 1 remains visible for `lag` more reads.

    The lock in Region 2 belongs to a running transaction.
    """

    def __init__(self, lag: int) -> None:
        self.lag = lag
        self.read: list[list[int]] = []

    def ask(self, locked: Sequence[RangeFailure]) -> list[RangeFailure | None]:
        return [
            replace(failure, message="alive") if failure.backup_range.region.id == 2 else None
            for failure in locked
        ]

    def again(self, ranges: list[BackupRange]) -> RunResult:
        self.read.append([brange.region.id for brange in ranges])
        if len(self.read) <= self.lag:
            return RunResult(failures=_locked(*self.read[-1]))
        return RunResult(done=len(ranges), done_ranges=ranges)


def test_retries_until_the_store_applies_the_lock_resolution() -> None:
    time, store = Time(), Store(lag=3)
    failed = RangeFailure(_range(3), "corruption", "damaged")
    result = RunResult(done=5, failures=[*_locked(1, 2), failed])
    timeout = Timeout(60, time.clock, time.pause)
    result = resolve_locks(result, store.ask, store.again, lambda: False, timeout)
    assert store.read == [[1]] * 4
    assert result.done == 6
    assert [failure.message for failure in result.failures] == ["damaged", "alive"]
    assert 0 < time.now < 2


def test_retries_time_out_if_the_store_never_catches_up() -> None:
    time, store = Time(), Store(lag=1000)
    timeout = Timeout(60, time.clock, time.pause)
    result = RunResult(failures=_locked(1))
    result = resolve_locks(result, store.ask, store.again, lambda: False, timeout)
    (failure,) = result.failures
    assert failure.kind == LOCKED
    assert "this store has not applied that yet" in failure.message
    assert 60 <= time.now < 66


def test_a_slow_resolution_leaves_time_for_the_retry() -> None:
    time, store = Time(), Store(lag=0)

    def ask(locked: Sequence[RangeFailure]) -> list[RangeFailure | None]:
        time.pause(900)
        return store.ask(locked)

    result, timeout = RunResult(failures=_locked(1)), Timeout(60, time.clock, time.pause)
    result = resolve_locks(result, ask, store.again, lambda: False, timeout)
    assert (result.done, result.failures) == (1, [])


@pytest.mark.parametrize(("rows", "found_first"), [(1, 12), (3, 12), (4, 1), (9, 1)])
def test_two_rounds_get_past_any_number_of_recently_abandoned_transactions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows: int, found_first: int
) -> None:
    monkeypatch.setattr(locks, "_PAGE", 4)
    with Cluster(tmp_path, stores=1) as cluster:
        first = cluster.now() - HOUR // 30
        for number in range(12):
            keys = [bytes([1, number, row]) for row in range(rows)]
            ts = first + number
            for key in keys:
                cluster.lock(key, Lock("P", keys[0], ts, short_value=b"v", min_commit_ts=ts + 1))
        online, end_ts = OnlineCluster(cluster.pd_address), cluster.now()
        ask = AskCluster(online, CLUSTER_ID, 0, end_ts, pytest.fail, lambda: False)
        assert ask(_locked(1)) == [None]
        assert len(online.bypassed_at(end_ts)) == found_first
        # A retry can split the range, and read the part with the first transaction.
        (whole,) = _locked(1)
        rest = replace(whole, backup_range=replace(whole.backup_range, start_key=b"\x01\x01"))
        assert ask([rest]) == [None]
        assert len(online.bypassed_at(end_ts)) == 12
        assert len(cluster.locks()) == 12 * rows


def test_retries_stop_on_cancellation() -> None:
    time, store = Time(), Store(lag=1000)
    timeout = Timeout(60, time.clock, time.pause)
    result = RunResult(failures=_locked(1))
    result = resolve_locks(result, store.ask, store.again, lambda: time.now > 5, timeout)
    assert result.cancelled
    assert len(result.failures) == 1
    assert time.now < 7


def test_locks_are_not_resolved_in_another_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        held = Lock("P", b"\x01", cluster.now() - HOUR, short_value=b"v")
        cluster.lock(b"\x01", held)
        told: list[str] = []
        ask = AskCluster(
            OnlineCluster(cluster.pd_address), 5, 0, cluster.now(), told.append, lambda: False
        )
        (failure,) = ask(_locked(1))
        assert failure is not None
        assert f"to cluster {CLUSTER_ID}, but the store belongs to cluster 5" in failure.message
        assert cluster.locks() == {b"\x01": held}
        mine = replace(ask, cluster_id=CLUSTER_ID)
        assert mine(_locked(1)) == [None]
        assert told == [
            routine("the cluster resolved the locks of 1 transaction abandoned by clients")
        ]
        assert not cluster.locks()
