"""Read key-value pairs from a running cluster, Region by Region, in batches of about 1 MiB."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter, methodcaller
from typing import Any

from bkctl.clients.refusals import AnswerTooLargeError
from bkctl.clients.tikv import DEADLINE_SECONDS, StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.strings import ByteStrings
from bkctl.errors import ClusterError
from bkctl.process.deadline import RetryCause
from bkctl.regions.region import Region

_PIECE_BYTES = 1 << 20
_FIRST_LIMIT = 64
_MOST = 4096

Pairs = Iterator[tuple[bytes, bytes]]
Page = tuple[ByteStrings, ByteStrings]
Pages = Iterator[Page]
"""The keys and the values of each non-empty response."""

_KEY, _VALUE, _HAS_ERROR = attrgetter("key"), attrgetter("value"), methodcaller("HasField", "error")


def pairs_of(pages: Pages) -> Pairs:
    """Flatten batches of scan results into single key-value pairs."""
    for keys, values in pages:
        yield from zip(keys.tolist(), values.tolist(), strict=True)


def pages_at(stores: StoreClient, ts: int, start: bytes, end: bytes) -> Pages:
    """Yield the key-value pairs in `[start, end)` that a running cluster has at timestamp `ts`.

    Keys are user keys, in ascending order. Raise ClusterError if a transaction lock blocks the
    read.
    """

    def ask(key: bytes, limit: int) -> tuple[Any, Region]:
        request = kvrpcpb_pb2.ScanRequest(start_key=key, end_key=end, limit=limit, version=ts)
        answer, region = stores.scan(lambda store: store.tikv.KvScan, request)
        return answer.pairs, region

    return _pages(stores, start, end, ask)


def raw_pages(stores: StoreClient, family: str, start: bytes, end: bytes) -> Pages:
    """Yield the RawKV key-value pairs in `[start, end)` of a running cluster, in key order.

    `family` is the column family, which must be empty in API V2. In a transactional API V1 cluster,
    this yields the MVCC records: encoded keys with timestamps.
    """

    def ask(key: bytes, limit: int) -> tuple[Any, Region]:
        request = kvrpcpb_pb2.RawScanRequest(start_key=key, end_key=end, limit=limit, cf=family)
        answer, region = stores.scan(lambda store: store.tikv.RawScan, request)
        return answer.kvs, region

    return _pages(stores, start, end, ask)


def last_raw_key(stores: StoreClient, family: str, start: bytes, end: bytes) -> bytes:
    """Return the last RawKV key in `[start, end)` in the Region of `start`, or b"" if it has none.

    `end` must not be empty.
    """
    request = kvrpcpb_pb2.RawScanRequest(
        start_key=end, end_key=start, limit=1, cf=family, key_only=True, reverse=True
    )
    answer, _ = stores.scan(lambda store: store.tikv.RawScan, request)
    return answer.kvs[0].key if answer.kvs else b""


def _pages(
    stores: StoreClient, start: bytes, end: bytes, ask: Callable[[bytes, int], tuple[Any, Region]]
) -> Pages:
    key, limit = start, _FIRST_LIMIT
    deadline = stores.pd.deadline(DEADLINE_SECONDS)
    while True:
        try:
            found, region = ask(key, limit)
        except AnswerTooLargeError:
            if limit == 1:
                raise
            limit = max(1, limit // 8)
            continue
        pairs = list(found)
        if (failed := next(filter(_HAS_ERROR, pairs), None)) is not None:
            problem = failed.error
            what = _describe_key_error(problem)
            if not problem.HasField("locked"):
                raise ClusterError(f"TiKV rejected a read: {what}")
            deadline.wait(RetryCause.BUSY, f"a read is blocked by a transaction: {what}")
            continue
        keys, values = (ByteStrings.of(list(map(field, pairs))) for field in (_KEY, _VALUE))
        if pairs:
            yield keys, values
        deadline = stores.pd.deadline(DEADLINE_SECONDS)
        if len(pairs) < limit:
            key = stores.user_key(region.end_key)
            if not key or (end and key >= end):
                return
            continue
        key = keys[len(keys) - 1] + b"\0"
        size = (len(keys.data) + len(values.data)) // len(pairs) + 1
        limit = max(1, min(_MOST, limit * 4, _PIECE_BYTES // size))


def _describe_key_error(error: kvrpcpb_pb2.KeyError) -> str:
    if error.HasField("locked"):
        return f"key {error.locked.key.hex().upper()} is locked since {error.locked.lock_version}"
    return " ".join((error.abort or error.retryable or str(error)).split())
