"""Tests that a running cluster is read only where it has changed, and as exactly as by a scan."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from bkctl.clients.kv import reading
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import GcPassedError
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources import cluster_scan
from bkctl.history.sources.cluster import cluster_history
from bkctl.history.sources.joined import JoinedHistory
from bkctl.keys import KeyRange
from bkctl.verdict.notice import is_routine
from tests.support.fake_cluster.backing_up import BackupService
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.orphans import Orphan
from tests.support.fake_cluster.records import Lock
from tests.support.fake_cluster.serving import TikvService
from tests.support.history.cluster_writes import written

MOVES = (Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.PD_IS_LATE, Fault.LOST_ANSWER)


def key_of(number: int) -> bytes:
    return b"k" + number.to_bytes(8, "big")


def put(cluster: Cluster, keys: Iterable[bytes], value: bytes = b"v") -> None:
    for key in keys:
        cluster.commit(key, cluster.now(), cluster.now(), value)


@pytest.fixture
def cost(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the requests to the stores by method, and the raw `records` that they return."""
    counts = Counter[str]()

    def count(service: type, name: str) -> None:
        method = getattr(service, name)

        def counted(self: object, request: Any, context: grpc.ServicerContext) -> Any:
            counts[name] += 1
            response = method(self, request, context)
            if name == "RawScan":
                counts["records"] += len(response.kvs)
                counts["not low"] += request.context.priority != kvrpcpb_pb2.Low
            return response

        monkeypatch.setattr(service, name, counted)

    count(TikvService, "RawScan")
    count(TikvService, "KvScanLock")
    count(BackupService, "backup")
    return counts


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(4))
def test_the_changes_equal_those_of_a_whole_scan_while_regions_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(cluster_scan, "_RECORDS_PER_KEY", 1)
    monkeypatch.setattr(cluster_scan, "_PARTS_PER_KEY", 4)
    monkeypatch.setattr(reading, "_FIRST_LIMIT", 3)
    rng = random.Random(seed)
    shapes = (key_of, lambda n: b"k%d" % n, lambda n: key_of(n**6), lambda n: b"k" + bytes(n))
    keys = sorted({shapes[seed](rng.randrange(400)) for _ in range(200)})

    def change(chosen: list[bytes]) -> None:
        for key in chosen:
            rng.choice(
                (
                    cluster.delete,
                    cluster.commit_lock,
                    lambda key: cluster.roll_back(key, cluster.now()),
                    lambda key: put(cluster, [key], rng.randbytes(rng.choice((5, 300)))),
                )
            )(key)

    with Cluster(tmp_path, bounds=keys[50::70], seed=seed) as cluster:
        put(cluster, keys)
        hot = rng.sample(keys, 3)
        change(rng.choices(keys, k=50) + hot * 20)
        start_ts = cluster.now()
        change(rng.sample(keys, 8) * 2 + hot[:1] * 10 + [keys[0], keys[-1]])
        values = dict.fromkeys(rng.sample(keys, 2), b"orphan")
        Orphan(cluster.now(), values, tuple(values), tuple(values)[:1], cluster.now()).leave_in(
            cluster
        )
        end_ts = cluster.now()
        change(rng.sample(sorted(set(keys) - set(values)), 20) + hot[1:2] * 10)
        cluster.advance(60)
        with cluster_history(cluster.pd_address, None, start_ts, end_ts, print) as history:
            cluster.faults.often(0.02, *MOVES)
            cluster.faults.next("backup", Fault.SPLIT, Fault.MOVE_LEADER, times=2)
            found = written(history.changed(b"k", b"l"))
            cluster.faults.stop()
            assert found == written(history.changed(b"", b""))
        assert {key for key, _, _ in found} > set(values)
        assert not cluster.findings


def test_one_changed_key_costs_few_records_and_unchanged_tables_no_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cost: Counter[str]
) -> None:
    monkeypatch.setattr(cluster_scan, "_RECORDS_PER_KEY", 32)
    tables = [(key_of(n * 1000), key_of(n * 1000 + 1000)) for n in range(1, 40)]
    with Cluster(tmp_path, stores=1, bounds=[start for start, _ in tables[::3]]) as cluster:
        put(cluster, map(key_of, range(5000, 6000)))
        put(cluster, (start for start, _ in tables))
        start_ts = cluster.now()
        put(cluster, [key_of(5900)], b"new")
        with cluster_history(cluster.pd_address, None, start_ts, None, print) as history:
            cost.clear()
            history.expect([KeyRange(*each) for each in tables])
            found = [each for table in tables for each in written(history.changed(*table))]
    assert [(key, before) for key, before, _ in found] == [(key_of(5900), b"v")]
    assert cost["records"] < 150
    assert cost["backup"] == 2
    assert cost["RawScan"] <= 4
    assert cost["KvScanLock"] == cost["not low"] == 0


def test_a_region_with_the_locks_of_a_running_transaction_is_scanned(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        start_ts = cluster.now()
        put(cluster, [b"c"])
        txn = cluster.now()
        for key in (b"a", b"b"):
            cluster.lock(key, Lock("P", b"a", txn, 600_000, b"later", min_commit_ts=txn + 1))
        with cluster_history(cluster.pd_address, None, start_ts, None, print) as history:
            assert [each.key for each in history.changed(b"a", b"z")] == [b"c"]
        assert set(cluster.locks()) == {b"a", b"b"}


def test_without_the_backup_service_the_scan_is_announced_and_shows_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(self: object, request: object, context: grpc.ServicerContext) -> None:
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "no such service")

    monkeypatch.setattr(BackupService, "backup", refuse)
    monkeypatch.setattr(cluster_scan, "_PROGRESS_SECONDS", 0)
    keys, messages = [key_of(number) for number in range(20)], list[str]()
    with Cluster(tmp_path, stores=1, bounds=keys[1:]) as cluster:
        start_ts = cluster.now()
        put(cluster, keys)
        with cluster_history(cluster.pd_address, None, start_ts, None, messages.append) as history:
            assert [each.key for each in history.changed(b"k", b"l")] == keys
    [warning] = (each for each in messages if not is_routine(each))
    assert warning == messages[0]
    assert "scanning up to 20 Regions entirely" in warning
    assert str(messages[-1]) == "reading changes: 20 records, 19 of 20 Regions"


def test_finding_no_change_is_refused_once_gc_has_passed(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path, stores=1) as cluster,
        cluster_history(cluster.pd_address, None, cluster.now(), None, print) as history,
    ):
        cluster.placement.safe_point = cluster.now()
        with pytest.raises(GcPassedError):
            list(history.changed(b"a", b"z"))


def test_a_row_that_a_log_changed_has_the_locks_of_the_cluster(tmp_path: Path) -> None:
    def in_log(*_: bytes) -> Iterator[KeyHistory]:
        return (KeyHistory(key, None, [Version(2, 1, b"v")]) for key in (b"b", b"c", b"d", b"e"))

    with Cluster(tmp_path, stores=1) as cluster:
        put(cluster, [b"b", b"c", b"d"])
        cluster.commit_lock(b"c")
        start_ts = cluster.now()
        for key in (b"b", b"d", b"d"):
            cluster.commit_lock(key)
        cluster.roll_back(b"c", cluster.now())
        end_ts = cluster.now()
        cluster.commit_lock(b"b")
        log = SimpleNamespace(start_ts=1, end_ts=start_ts, changed=in_log)
        with cluster_history(cluster.pd_address, None, start_ts, end_ts, print) as history:
            joined = JoinedHistory(log, history).changed(b"a", b"z")
            locks = [sum(version.is_lock for version in each.versions) for each in joined]
            assert locks == [1, 0, 2, 0]
            assert [each.key for each in history.changed(b"b", b"b\0")] == [b"b"]
