"""Requests reach the leader of the right Region while Regions and their leaders change."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault

pytestmark = pytest.mark.thorough

PAIRS = {f"{number:02}".encode(): b"value" for number in range(60)}
CHANGES = (Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.MOVE_PEER, Fault.NO_LEADER)
LOSSES = (Fault.CUT, Fault.LOST_ANSWER, Fault.BUSY)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stores=4, bounds=[b"20", b"40"], seed=7) as cluster:
        for key, value in PAIRS.items():
            cluster.commit(key, 10, 20, value)
            cluster.state.may_split_at(b"z" + cluster.state.bound(key))
        yield cluster


ASKED = {key: value for key, value in PAIRS.items() if key < b"55"}


def _scan(client: StoreClient) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    key = b""
    while True:
        request = kvrpcpb_pb2.ScanRequest(start_key=key, end_key=b"55", limit=1000, version=30)
        answer, region = client.scan(lambda store: store.tikv.KvScan, request)
        found |= {pair.key: pair.value for pair in answer.pairs}
        key = client.user_key(region.end_key)
        if not key or key >= b"55":
            return found


def test_requests_succeed_while_regions_change(cluster: Cluster) -> None:
    with PdClient(cluster.pd_address) as pd:
        client = StoreClient(pd)
        assert _scan(client) == ASKED
        cluster.faults.often(0.2, *CHANGES)
        cluster.faults.often(0.05, *LOSSES)
        for _ in range(8):
            assert _scan(client) == ASKED
        assert {fault for _, _, fault in cluster.faults.struck} == {*CHANGES, *LOSSES}


def test_an_unreachable_store_is_reported_by_the_deadline(cluster: Cluster) -> None:
    with PdClient(cluster.pd_address) as pd:
        client = StoreClient(pd)
        for store_id in (1, 2, 3, 4):
            cluster.stop_store(store_id)
        request = kvrpcpb_pb2.ScanRequest(limit=1, version=30)
        with pytest.raises(ClusterError, match=r"store \d does not answer .*; tried for 1 s"):
            client.call(b"", lambda store: store.tikv.KvScan, request, seconds=1)
