"""Write RawKV pairs as a client does: without conflict detection, so the last write wins."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from bkctl.clients.kv.batches import answers_by_region
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.user_data import private

_REQUEST_KEYS = 1024
# A request is one Raft entry, which TiKV limits, so a larger value is sent alone.
_LARGE_VALUE = 1 << 20


class RawChange(Struct, frozen=True):
    """A write to one RawKV key: a put of `value`, or a delete if `value` is None.

    `ttl` is in seconds, and 0 means that the key never expires.
    """

    key: bytes
    value: bytes | None
    ttl: int = 0


def write_raw(stores: StoreClient, family: str, changes: Sequence[RawChange]) -> None:
    """Write RawKV puts and deletes to a running cluster.

    `changes` must be in key order and total at most a few MiB. `family` is the column family, which
    must be empty in API V2. Raise ClusterError if a Region rejects a write. Earlier writes are not
    undone.
    """
    puts = [change for change in changes if change.value is not None]
    deletes = [change for change in changes if change.value is None]

    def put(batch: Sequence[RawChange]) -> kvrpcpb_pb2.RawBatchPutRequest:
        pairs = [kvrpcpb_pb2.KvPair(key=each.key, value=each.value or b"") for each in batch]
        # A store without TTL support rejects a request that has TTLs.
        ttls = [each.ttl for each in batch] if any(each.ttl for each in batch) else []
        return kvrpcpb_pb2.RawBatchPutRequest(pairs=pairs, cf=family, ttls=ttls)

    def delete(batch: Sequence[RawChange]) -> kvrpcpb_pb2.RawBatchDeleteRequest:
        return kvrpcpb_pb2.RawBatchDeleteRequest(keys=[each.key for each in batch], cf=family)

    large = ([each] for each in puts if len(each.value or b"") > _LARGE_VALUE)
    for some in ([each for each in puts if len(each.value or b"") <= _LARGE_VALUE], *large):
        _ask(stores, some, lambda store: store.tikv.RawBatchPut, put)
    _ask(stores, deletes, lambda store: store.tikv.RawBatchDelete, delete)


def _ask(stores: StoreClient, changes: Sequence[RawChange], method: Any, make: Any) -> None:
    for _own, answer in answers_by_region(
        stores, changes, lambda change: change.key, method, make, most=_REQUEST_KEYS
    ):
        if answer.error:
            details = " ".join(answer.error.split())[:200]
            raise ClusterError(f"TiKV rejected a RawKV write: {private(details)}")
