"""Test that the fake import service checks files as TiKV does, and records harmful requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from bkctl.codec.proto import import_sstpb_pb2
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Write, encode_key, versioned
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.requests import Caller, meta_of, sst_file

_PAIRS = {f"a{number:03}".encode(): b"value" * number for number in range(100)}
_START, _END = encode_key(min(_PAIRS)), encode_key(max(_PAIRS))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, bounds=[b"b", b"c"]) as cluster:
        yield cluster


@pytest.fixture
def caller(cluster: Cluster) -> Iterator[Caller]:
    with Caller(cluster) as caller:
        yield caller


@pytest.fixture
def files(tmp_path: Path) -> tuple[bytes, bytes]:
    """Return the default CF and write CF files of a transaction that commits `_PAIRS` at 20."""
    long_values = {versioned(key, 10): value for key, value in _PAIRS.items() if len(value) > 255}
    writes = {
        versioned(key, 20): Write("P", 10, value if len(value) <= 255 else None).to_bytes()
        for key, value in _PAIRS.items()
    }
    return sst_file(tmp_path / "default", long_values), sst_file(tmp_path / "write", writes)


def test_takes_files_that_all_replicas_have(
    cluster: Cluster, caller: Caller, files: tuple[bytes, bytes]
) -> None:
    region = cluster.regions[0]
    for content, family in zip(files, ("default", "write"), strict=True):
        meta = _uploaded(cluster, caller, content, region, family)
        assert not caller.ingest(region, [meta]).HasField("error")
        again = caller.ingest(region, [meta]).error
        assert again.HasField("stale_command")
    assert cluster.contents() == _PAIRS
    assert cluster.contents(ts=19) == {}


def test_refuses_files_that_are_not_as_announced(
    cluster: Cluster, caller: Caller, files: tuple[bytes, bytes]
) -> None:
    region, content = cluster.regions[0], files[1]
    meta = meta_of(content, region, _START, _END)
    with pytest.raises(grpc.RpcError, match="crc32"):
        caller.upload(meta, content[:-1] + b"?", 1)
    meta.length += 1
    with pytest.raises(grpc.RpcError, match="length"):
        caller.upload(meta, content, 1)
    meta.length -= 1
    caller.upload(meta, content, 1)
    with pytest.raises(grpc.RpcError, match="FileExists"):
        caller.upload(meta, content, 1)


def test_refuses_what_does_not_fit_the_region(
    cluster: Cluster, caller: Caller, files: tuple[bytes, bytes]
) -> None:
    region, content = cluster.regions[0], files[1]

    def error_for(meta: import_sstpb_pb2.SSTMeta, store_id: int = 0) -> str:
        for store in cluster.state.stores:
            caller.upload(meta, content, store)
        error = caller.ingest(region, [meta], store_id).error
        return next(field.name for field, _value in error.ListFields() if field.name != "message")

    follower = next(peer for peer in region.peers if peer != region.leader).store_id
    fitting = meta_of(content, region, _START, _END)
    assert error_for(fitting, follower) == "not_leader"
    assert error_for(meta_of(content, region, _START, encode_key(b"b"))) == "key_not_in_region"
    assert error_for(meta_of(content, cluster.regions[1], _START, _END)) == "region_not_found"
    cluster.state.split(region, encode_key(b"a050"))
    assert error_for(meta_of(content, region, _START, _END)) == "epoch_not_match"
    assert cluster.contents() == {}


def test_tells_what_tikv_would_panic_at(
    cluster: Cluster, caller: Caller, files: tuple[bytes, bytes]
) -> None:
    region = cluster.regions[0]
    meta = meta_of(files[0], region, _START, _END, "default")
    caller.upload(meta, files[0], region.leader.store_id)
    caller.ingest(region, [meta])
    assert [finding for finding in cluster.findings if "panics: it lacks a file" in finding]
    cluster.findings.clear()
    other = cluster.regions[1]
    meta = _uploaded(cluster, caller, files[1], other, "write")
    meta.range.start = meta.range.end = other.start
    caller.ingest(other, [meta])
    assert any("lies out of it" in finding for finding in cluster.findings)
    assert any("long values are not there yet" in finding for finding in cluster.findings)
    cluster.findings.clear()


def test_runs_into_the_faults_planned(
    cluster: Cluster, caller: Caller, files: tuple[bytes, bytes]
) -> None:
    region = cluster.regions[0]
    meta = _uploaded(cluster, caller, files[0], region, "default")
    cluster.faults.next("MultiIngest", Fault.TOO_MANY_FILES)
    cluster.faults.next("MultiIngest", Fault.NO_LEADER)
    cluster.faults.next("MultiIngest", Fault.CUT)
    cluster.faults.next("MultiIngest", Fault.LOST_ANSWER)
    assert "too many sst files" in caller.ingest(region, [meta]).error.server_is_busy.reason
    assert not caller.ingest(region, [meta]).error.not_leader.HasField("leader")
    for _ in range(2):
        with pytest.raises(grpc.RpcError, match="Socket closed"):
            caller.ingest(region, [meta])
    assert caller.ingest(region, [meta]).error.HasField("stale_command")  # already ingested

    meta = _uploaded(cluster, caller, files[1], region, "write")
    cluster.faults.next("MultiIngest", Fault.LATE_SPLIT)
    assert caller.ingest(region, [meta]).error.HasField("epoch_not_match")
    assert len(cluster.regions) == 4


def _uploaded(
    cluster: Cluster, caller: Caller, content: bytes, region: Region, family: str
) -> import_sstpb_pb2.SSTMeta:
    meta = meta_of(content, region, _START, _END, family)
    for store_id in cluster.state.stores:
        caller.upload(meta, content, store_id)
    return meta
