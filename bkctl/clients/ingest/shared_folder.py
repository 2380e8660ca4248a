"""Find out whether the stores see a file of this machine, by having each of them read it."""

from __future__ import annotations

import uuid

from bkctl.clients.pd import describe_rpc_error
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto.import_service_pb2 import DownloadRequest, LocalBackend, StorageBackend
from bkctl.codec.proto.import_sstpb_pb2 import Range, SSTMeta

PROBE_KEY = b"a"
"""The only raw key of the SST file that the stores are asked to read."""

_SECONDS = 20.0


def read_problem(stores: StoreClient, store_id: int, folder: str, name: str) -> str:
    """Return why a store cannot read the SST file `name` in its directory `folder`, or "".

    The request selects none of the file's keys, so the store keeps nothing.
    """
    import grpc

    sst = SSTMeta(uuid=uuid.uuid4().bytes, cf_name="write", range=Range(start=b"b", end=b"c"))
    backend = StorageBackend(local=LocalBackend(path=folder))
    request = DownloadRequest(sst=sst, name=name, storage_backend=backend)
    try:
        answer = stores.services_of(store_id).importer.Download(request, timeout=_SECONDS)
    except grpc.RpcError as e:
        return describe_rpc_error(e)
    return "" if answer.is_empty else ascii(answer.error.message[:200])
