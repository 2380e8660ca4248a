"""Test the fake PD: gRPC and HTTP on one port, leadership, timestamps and settings."""

from __future__ import annotations

import json
import ssl
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from bkctl.codec.proto import kvrpcpb_pb2, pdpb_pb2
from bkctl.codec.proto.pdpb_pb2_grpc import PDStub
from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.records import encode_key
from tests.support.fake_cluster.requests import context_of

_HEADER = pdpb_pb2.RequestHeader(cluster_id=CLUSTER_ID)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, stores=4, bounds=[b"b", b"c"], pds=2) as cluster:
        yield cluster


@pytest.fixture
def pd(cluster: Cluster) -> Iterator[PDStub]:
    with grpc.insecure_channel(cluster.pd_address.split(",")[0]) as channel:
        yield PDStub(channel)


def test_hands_out_rising_timestamps(pd: PDStub) -> None:
    requests = [pdpb_pb2.TsoRequest(header=_HEADER, count=count) for count in (1, 5, 1)]
    stamps = [answer.timestamp for answer in pd.Tso(iter(requests))]
    first, second, third = [(stamp.physical << 18) + stamp.logical for stamp in stamps]
    assert first + 5 <= second < third


def test_splits_and_scatters_regions(cluster: Cluster, pd: PDStub) -> None:
    keys = [encode_key(key) for key in (b"a5", b"b", b"b5")]
    request = pdpb_pb2.SplitRegionsRequest(header=_HEADER, split_keys=keys)
    made = pd.SplitRegions(request).regions_id
    assert len(made) == 2
    scattered = pd.ScatterRegion(pdpb_pb2.ScatterRegionRequest(header=_HEADER, regions_id=made))
    assert scattered.finished_percentage == 100
    scan = pdpb_pb2.ScanRegionsRequest(header=_HEADER, start_key=keys[0], limit=3)
    found = pd.ScanRegions(scan).regions
    starts = [encode_key(key) for key in (b"a5", b"b", b"b5")]
    assert [region.region.start_key for region in found] == starts
    assert all(region.leader in region.region.peers for region in found)


def test_only_the_leader_serves(cluster: Cluster, pd: PDStub) -> None:
    cluster.placement.leader = 1
    with pytest.raises(grpc.RpcError, match="not leader"):
        pd.GetAllStores(pdpb_pb2.GetAllStoresRequest(header=_HEADER))
    members = pd.GetMembers(pdpb_pb2.GetMembersRequest())
    assert members.leader.client_urls == [f"http://{cluster.pd_address.split(',')[1]}"]


def test_serves_http_on_the_same_port(cluster: Cluster, pd: PDStub) -> None:
    address = f"http://{cluster.pd_address.split(',')[0]}/pd/api/v1"

    def post(path: str, body: object) -> None:
        request = urllib.request.Request(f"{address}/{path}", json.dumps(body).encode())
        urllib.request.urlopen(request).close()

    with urllib.request.urlopen(f"{address}/schedulers") as answer:
        schedulers = json.load(answer)
    assert cluster.is_normal
    post(f"schedulers/{schedulers[0]}", {"delay": 300})
    assert not cluster.is_normal
    post(f"schedulers/{schedulers[0]}", {"delay": 0})
    assert cluster.is_normal
    post("config?ttlSecond=300", {"schedule.max-merge-region-keys": 0})
    assert not cluster.is_normal
    pd.GetAllStores(pdpb_pb2.GetAllStoresRequest(header=_HEADER))


def test_serves_by_tls_whoever_shows_a_certificate(tmp_path: Path) -> None:
    tls = make_certificates(tmp_path / "tls")
    known = grpc.ssl_channel_credentials(
        tls.ca.read_bytes(), tls.key.read_bytes(), tls.cert.read_bytes()
    )
    with Cluster(tmp_path, stores=1, tls=tls) as cluster:
        with grpc.secure_channel(cluster.pd_address, known) as channel:
            request = pdpb_pb2.GetAllStoresRequest(header=_HEADER)
            (store,) = PDStub(channel).GetAllStores(request).stores
        context = ssl.create_default_context(cafile=str(tls.ca))
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as in bkctl
        context.load_cert_chain(tls.cert, tls.key)
        url = f"https://{cluster.pd_address}/pd/api/v1/version"
        with urllib.request.urlopen(url, context=context) as answer:
            assert json.load(answer) == {"version": "v8.5.0"}
        with grpc.secure_channel(store.address, known) as channel:
            region = cluster.regions[0]
            scan = kvrpcpb_pb2.ScanRequest(context=context_of(region), limit=1)
            assert not TikvStub(channel).KvScan(scan).pairs
        unknown = grpc.ssl_channel_credentials(tls.ca.read_bytes())
        with (
            grpc.secure_channel(cluster.pd_address, unknown) as channel,
            pytest.raises(grpc.RpcError),
        ):
            PDStub(channel).GetMembers(pdpb_pb2.GetMembersRequest())
