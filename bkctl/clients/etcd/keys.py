"""Reads keys from the etcd in PD over gRPC, as br does.

etcd's HTTP gateway can be turned off, and it fails if PD has several names in `cert-allowed-cn`.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.clients.pd import PdClient
from bkctl.codec.proto.etcd_pb2 import RangeRequest


def read_pairs(pd: PdClient, prefix: bytes, limit: int = 4096) -> Iterator[tuple[bytes, bytes]]:
    """Yield the etcd keys under `prefix`, with the prefix removed, and their values.

    `prefix` must end with a slash. A request asks for `limit` keys.
    """
    from bkctl.codec.proto.etcd_pb2_grpc import KVStub

    request = RangeRequest(key=prefix, range_end=prefix[:-1] + b"0", limit=limit)
    while True:
        page = pd.ask_leader(lambda to, timeout: KVStub(to).Range(request, timeout=timeout))
        yield from ((each.key.removeprefix(prefix), each.value) for each in page.kvs)
        if not page.more or not page.kvs:
            return
        request.key = page.kvs[-1].key + b"\0"


def is_importing(pd: PdClient) -> bool:
    """Return whether IMPORT INTO, Lightning or a restore by br has registered itself in PD."""
    return any(read_pairs(pd, b"/tidb/brie/import/", limit=1))
