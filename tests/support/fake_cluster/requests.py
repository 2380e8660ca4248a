"""A minimal TiKV client for the tests of the fake cluster itself."""

from __future__ import annotations

import uuid
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import grpc
import rocksdict

from bkctl.codec.proto import import_sstpb_pb2, kvrpcpb_pb2, metapb_pb2
from bkctl.codec.proto.import_service_pb2 import IngestResponse, MultiIngestRequest, UploadRequest
from bkctl.codec.proto.import_service_pb2_grpc import ImportSSTStub
from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.regions import Region


class Caller:
    """Calls the fake stores over gRPC, without asking PD for Regions."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._channels = {
            store.id: grpc.insecure_channel(store.address)
            for store in cluster.state.stores.values()
        }

    def __enter__(self) -> Caller:
        return self

    def __exit__(self, *error: object) -> None:
        for channel in self._channels.values():
            channel.close()

    def tikv(self, store_id: int) -> TikvStub:
        """Return a stub for a store's Tikv service."""
        return TikvStub(self._channels[store_id])

    def leader_of(self, region: Region) -> TikvStub:
        """Return a stub for the Tikv service of a Region's leader."""
        return self.tikv(region.leader.store_id)

    def upload(self, meta: import_sstpb_pb2.SSTMeta, content: bytes, store_id: int) -> None:
        """Upload a file in two chunks."""
        half = len(content) // 2

        def pieces() -> Iterator[UploadRequest]:
            yield UploadRequest(meta=meta)
            yield UploadRequest(data=content[:half])
            yield UploadRequest(data=content[half:])

        ImportSSTStub(self._channels[store_id]).Upload(pieces())

    def ingest(
        self, region: Region, metas: Sequence[import_sstpb_pb2.SSTMeta], store_id: int = 0
    ) -> IngestResponse:
        """Send MultiIngest to the store `store_id`, or by default to the leader."""
        request = MultiIngestRequest(context=context_of(region, store_id), ssts=metas)
        return ImportSSTStub(self._channels[store_id or region.leader.store_id]).MultiIngest(
            request
        )


def context_of(region: Region, store_id: int = 0) -> kvrpcpb_pb2.Context:
    """Return the request context for a Region's peer on `store_id`, or for its leader."""
    peer = region.peer_on(store_id or region.leader.store_id)
    assert peer is not None
    return kvrpcpb_pb2.Context(
        region_id=region.id, region_epoch=epoch_of(region), peer=peer.message()
    )


def epoch_of(region: Region) -> metapb_pb2.RegionEpoch:
    """Return a Region's epoch as a protobuf message."""
    return metapb_pb2.RegionEpoch(conf_ver=region.conf_ver, version=region.version)


def sst_file(path: Path, records: dict[bytes, bytes]) -> bytes:
    """Write records with data keys to an SST file using RocksDB, and return its content."""
    writer = rocksdict.SstFileWriter(rocksdict.Options(raw_mode=True))
    writer.open(str(path))
    for key in sorted(records):
        writer[key] = records[key]
    writer.finish()
    return path.read_bytes()


def meta_of(
    content: bytes, region: Region, start: bytes, end: bytes, family: str = "write"
) -> import_sstpb_pb2.SSTMeta:
    """Return a file's SSTMeta; `start` and `end` are encoded keys, and `end` is inclusive."""
    return import_sstpb_pb2.SSTMeta(
        uuid=uuid.uuid4().bytes,
        range=import_sstpb_pb2.Range(start=start, end=end),
        crc32=zlib.crc32(content),
        length=len(content),
        cf_name=family,
        region_id=region.id,
        region_epoch=epoch_of(region),
    )
