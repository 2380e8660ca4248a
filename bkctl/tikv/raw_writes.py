"""Writes raw pairs, as clients do: the last one to write a key wins, and nobody is told."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.tikv.batches import answers_by_region
from bkctl.tikv.tikv import StoreClient

_REQUEST_KEYS = 1024


class RawChange(Struct, frozen=True):
    """What a raw user key is to hold; `value` None is nothing. `ttl` is in seconds, 0 for ever."""

    key: bytes
    value: bytes | None
    ttl: int = 0


def write_raw(stores: StoreClient, family: str, changes: Sequence[RawChange]) -> None:
    """Write changes, whose keys ascend: a few MiB at most. `family` is empty with API V2.

    Raises ClusterError where a region does not take them; what is written until then stays.
    """
    puts = [change for change in changes if change.value is not None]
    deletes = [change for change in changes if change.value is None]

    def put(own: Sequence[RawChange]) -> kvrpcpb_pb2.RawBatchPutRequest:
        pairs = [kvrpcpb_pb2.KvPair(key=each.key, value=each.value or b"") for each in own]
        # Stores without a time to live refuse any.
        ttls = [each.ttl for each in own] if any(each.ttl for each in own) else []
        return kvrpcpb_pb2.RawBatchPutRequest(pairs=pairs, cf=family, ttls=ttls)

    def delete(own: Sequence[RawChange]) -> kvrpcpb_pb2.RawBatchDeleteRequest:
        return kvrpcpb_pb2.RawBatchDeleteRequest(keys=[each.key for each in own], cf=family)

    _ask(stores, puts, lambda store: store.tikv.RawBatchPut, put)
    _ask(stores, deletes, lambda store: store.tikv.RawBatchDelete, delete)


def _ask(stores: StoreClient, changes: Sequence[RawChange], method: Any, make: Any) -> None:
    for _own, answer in answers_by_region(
        stores, changes, lambda change: change.key, method, make, most=_REQUEST_KEYS
    ):
        if answer.error:
            told = " ".join(answer.error.split())[:200]
            raise ClusterError(f"the cluster refuses to write: {told}")
