"""Read key-value pairs from a running cluster, Region by Region, in batches of a few MiB."""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter, methodcaller
from typing import Any

from bkctl.clients.kv.scan_limits import (
    FEW_PAIRS,
    MOST_PAIRS,
    UNMEASURED_PAIRS,
    Ask,
    MeasuredLimits,
)
from bkctl.clients.tikv import DEADLINE_SECONDS, StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.strings import ByteStrings
from bkctl.errors import ClusterError
from bkctl.process.deadline import RetryCause
from bkctl.regions.region import Region
from bkctl.user_data import private, private_key

_PIECE_BYTES = 1 << 20
_FIRST_LIMIT = 64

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

    def ask(key: bytes, stop: bytes, limit: int, key_only: bool) -> tuple[Any, Region]:
        request = kvrpcpb_pb2.ScanRequest(
            start_key=key, end_key=stop, limit=limit, version=ts, key_only=key_only
        )
        answer, region = stores.scan(lambda store: store.tikv.KvScan, request)
        return answer.pairs, region

    limits = MeasuredLimits(stores, ask, end, ts)
    return _pages(stores, start, end, ask, FEW_PAIRS, UNMEASURED_PAIRS, limits)


def raw_pages(
    stores: StoreClient, family: str, start: bytes, end: bytes, *, is_mvcc: bool = True
) -> Pages:
    """Yield the RawKV key-value pairs in `[start, end)` of a running cluster, in key order.

    `family` is the column family, which must be empty in API V2. In a transactional API V1 cluster,
    this yields the MVCC records: encoded keys with timestamps. `is_mvcc` promises such records,
    whose values are short outside the default CF.
    """

    def ask(key: bytes, stop: bytes, limit: int, key_only: bool) -> tuple[Any, Region]:
        request = kvrpcpb_pb2.RawScanRequest(
            start_key=key, end_key=stop, limit=limit, cf=family, key_only=key_only
        )
        answer, region = stores.scan(lambda store: store.tikv.RawScan, request)
        return answer.kvs, region

    if family in ("", "default"):
        limits = MeasuredLimits(stores, ask, end, None)
        return _pages(stores, start, end, ask, FEW_PAIRS, UNMEASURED_PAIRS, limits)
    if is_mvcc:
        return _pages(stores, start, end, ask, _FIRST_LIMIT, MOST_PAIRS)
    return _pages(stores, start, end, ask, FEW_PAIRS, UNMEASURED_PAIRS)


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
    stores: StoreClient,
    start: bytes,
    end: bytes,
    ask: Ask,
    guess: int,
    most: int,
    limits: MeasuredLimits | None = None,
) -> Pages:
    """Yield the pages of a scan, whose limit starts at `guess` and can grow to `most`.

    Many callers need only the first pairs, so `limits` takes over only after one full page.
    """
    key, is_long = start, False
    deadline = stores.pd.region_deadline(DEADLINE_SECONDS)
    while True:
        limit, stop = (limits.at(key) if limits and is_long else None) or (guess, end)
        found, region = ask(key, stop, limit, False)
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
        deadline = stores.pd.region_deadline(DEADLINE_SECONDS)
        if len(pairs) < limit:
            key = min(filter(None, (stop, stores.user_key(region.end_key))), default=b"")
            if not key or (end and key >= end):
                return
            continue
        key, is_long = keys[len(keys) - 1] + b"\0", True
        if end and key >= end:
            return
        size = (len(keys.data) + len(values.data)) // len(pairs) + 1
        guess = max(1, min(most, limit * 4, _PIECE_BYTES // size))


def _describe_key_error(error: kvrpcpb_pb2.KeyError) -> str:
    if error.HasField("locked"):
        return f"key {private_key(error.locked.key)} is locked since {error.locked.lock_version}"
    return private(" ".join((error.abort or error.retryable or str(error)).split()))
