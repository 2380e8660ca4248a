"""Test the fake stores' reads: timestamps, locks, RawKV data and Region boundaries."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from bkctl.codec.proto import kvrpcpb_pb2
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock, encode_key
from tests.support.fake_cluster.requests import Caller, context_of


def test_scans_what_is_visible_and_tells_of_locks(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=2, bounds=[b"m"]) as cluster, Caller(cluster) as caller:
        cluster.commit(b"a", 10, 20, b"old")
        cluster.commit(b"a", 30, 40, b"new")
        cluster.commit(b"b", 10, 20, b"held")
        cluster.lock(b"b", Lock("D", b"b", 25))
        cluster.lock(b"c", Lock("S", b"c", 25))
        cluster.commit(b"x", 10, 20, b"x")

        def scan(version: int, start: bytes = b"") -> kvrpcpb_pb2.ScanResponse:
            region = cluster.state.regions.at(encode_key(start))
            request = kvrpcpb_pb2.ScanRequest(
                context=context_of(region), start_key=start, limit=10, version=version
            )
            return caller.leader_of(region).KvScan(request)

        assert [(pair.key, pair.value) for pair in scan(24).pairs] == [
            (b"a", b"old"),
            (b"b", b"held"),
        ]
        newest, locked = scan(40).pairs
        assert newest.value == b"new"
        assert (locked.error.locked.key, locked.error.locked.lock_version) == (b"b", 25)
        assert [pair.key for pair in scan(40, b"m").pairs] == [b"x"]


def test_refuses_scans_that_leave_the_region(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, bounds=[b"g", b"m"]) as cluster, Caller(cluster) as caller:
        cluster.commit(b"h", 10, 20, b"h")

        def scan(start: bytes, end: bytes) -> kvrpcpb_pb2.ScanResponse:
            context = context_of(cluster.regions[1])
            request = kvrpcpb_pb2.ScanRequest(
                context=context, start_key=start, end_key=end, limit=10, version=30
            )
            return caller.tikv(1).KvScan(request)

        for end in (b"", b"m"):
            assert [pair.key for pair in scan(b"g", end).pairs] == [b"h"]
        for start, end in ((b"g", b"m1"), (b"", b"m"), (b"f", b"")):
            refused = scan(start, end)
            assert "InvalidReqRange" in refused.error.abort
            assert [pair.error for pair in refused.pairs] == [refused.error]


def test_reads_raw_pairs_with_their_checksum(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, is_raw=True) as cluster, Caller(cluster) as caller:
        cluster.put_raw(b"k1", b"v1")
        cluster.put_raw(b"k2", b"v2")
        region = cluster.regions[0]
        context = context_of(region)
        scan = kvrpcpb_pb2.RawScanRequest(context=context, start_key=b"k2", limit=5)
        assert [pair.key for pair in caller.tikv(1).RawScan(scan).kvs] == [b"k2"]
        ranges = [kvrpcpb_pb2.KeyRange(start_key=b"k1", end_key=b"k2")]
        request = kvrpcpb_pb2.RawChecksumRequest(context=context, ranges=ranges)
        answer = caller.tikv(1).RawChecksum(request)
        assert (answer.total_kvs, answer.total_bytes) == (1, 4)
        assert cluster.raw_contents() == {b"k1": b"v1", b"k2": b"v2"}


def test_a_store_can_go_away_and_come_back(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster, Caller(cluster) as caller:
        scan = kvrpcpb_pb2.ScanRequest(context=context_of(cluster.regions[0]), limit=1)
        cluster.stop_store(1)
        with pytest.raises(grpc.RpcError):
            caller.tikv(1).KvScan(scan)
        cluster.start_store(1)
        caller.tikv(1).KvScan(scan, wait_for_ready=True)
