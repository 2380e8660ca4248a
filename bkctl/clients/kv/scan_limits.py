"""Choose the limits of a scan's requests, so that no answer has more than a few MiB.

TiKV limits an answer only by the requested number of pairs, and builds all of it in memory. The
pairs read so far do not tell the size of the next ones. So the next keys are listed without their
values, and a RawChecksum request adds up what the default CF has for them, which TiKV does without
keeping or caching it. All other values have at most 255 bytes. TiKV before 5.2 lacks that request,
so its answers get only a few long values each. With API V2, RawKV requests cannot reach
transactional data, so a transactional checksum adds up the listed pairs themselves.

A wrong measurement changes the size of an answer, and never the pairs that the scan finds.

Source: `scan`, `raw_scan` and `raw_checksum` in TiKV's src/storage/mod.rs, and its
src/coprocessor/checksum.rs.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Any

from bkctl.clients.checksum import checksum_request
from bkctl.clients.refusals import UnknownRequestError
from bkctl.clients.tikv import API_V2, StoreClient
from bkctl.codec.proto.coprocessor_pb2 import ChecksumResponse
from bkctl.codec.proto.kvrpcpb_pb2 import RawChecksumRequest, RawScanRequest
from bkctl.codec.proto.strict import parse
from bkctl.keys import KeyRange
from bkctl.regions.region import Region

FEW_PAIRS = 4
"""The number of values that need no measuring. By default, TiKV accepts up to 8 MiB for each."""

UNMEASURED_PAIRS = 128
"""The highest limit where no checksum can reach the values, as in RawKV's other CFs."""

MOST_PAIRS = 4096
"""The highest limit of all. It bounds the keys and the short values of an answer."""

_FIRST_LISTED = 256
# A split fails one measurement. After so many failures in a row, the scan goes on without.
_MOST_FAILURES = 3
# In a range that is read without measuring, one request in so many skips ahead.
_SKIP_INTERVAL = 16
_WANTED_BYTES, _MOST_BYTES = 4 << 20, 8 << 20

Ask = Callable[[bytes, bytes, int, bool], tuple[Any, Region]]
"""Sends a scan request with a start key, an end key, a limit and `key_only`; returns the pairs."""


class MeasuredLimits:
    """The limits for one scan up to `end`, at `ts`, or of RawKV's default CF if that is None."""

    def __init__(self, stores: StoreClient, ask: Ask, end: bytes, ts: int | None) -> None:
        self._stores, self._ask, self._end, self._ts = stores, ask, end, ts
        self._is_raw = ts is None
        self._raw = stores if self._is_raw else stores.for_records()
        self._sums_pairs = not self._is_raw and stores.api_version == API_V2
        self._failures = 0
        self._count = _FIRST_LISTED
        self._checked_until: bytes | None = None
        self._is_short = False
        self._heavy_keys: list[bytes] = []
        self._heavy_limit, self._heavy_requests = FEW_PAIRS, 0

    def at(self, key: bytes) -> tuple[int, bytes] | None:
        """Return the limit and the end key of a request from `key`, or None if TiKV cannot tell."""
        if self._heavy_keys and key <= self._heavy_keys[-1]:
            self._heavy_requests += 1
            may_skip = not (self._is_raw or self._heavy_requests % _SKIP_INTERVAL)
            count = self._count_light_keys(key) if may_skip else 0
            return max(self._heavy_limit, count), self._end
        until = self._checked_until
        if not (self._is_raw or self._sums_pairs) and (until is None or b"" < until <= key):
            self._check_region(key)
        if self._failures >= _MOST_FAILURES:
            return None
        if self._is_short:
            limit, self._count = self._count, min(MOST_PAIRS, 4 * self._count)
            return limit, self._checked_until or b""
        return self._measure(key)

    def _list_long_values(self, key: bytes) -> tuple[Any, Region]:
        """Ask for the default CF's next keys, of which the answer has one more than `FEW_PAIRS`."""
        start, end = map(self._stores.region_key, (key, self._end))
        request = RawScanRequest(start_key=start, end_key=end, limit=FEW_PAIRS + 1, key_only=True)
        return self._raw.scan(lambda store: store.tikv.RawScan, request)

    def _count_light_keys(self, key: bytes) -> int:
        """Return how many of the heavy range's keys from `key` on have only a few long values."""
        keys, found = self._heavy_keys, self._list_long_values(key)[0].kvs
        if any(each.HasField("error") for each in found):
            return 0
        stop = len(keys)
        if len(found) > FEW_PAIRS:
            stop = bisect_right(keys, found[FEW_PAIRS].key, key=self._stores.region_key) - 1
        return stop - bisect_left(keys, key)

    def _check_region(self, key: bytes) -> None:
        """Find out whether the rest of the Region has hardly any long values, like an index."""
        answer, region = self._list_long_values(key)
        # A cluster with API V2 accepts TiDB's API V1 requests, but no such RawKV request.
        self._sums_pairs = any(each.HasField("error") for each in answer.kvs)
        self._is_short = not self._sums_pairs and len(answer.kvs) <= FEW_PAIRS
        ends = self._end, self._stores.user_key(region.end_key)
        self._checked_until = min(filter(None, ends), default=b"")

    def _measure(self, key: bytes) -> tuple[int, bytes]:
        asked = self._count
        listed, _ = self._ask(key, self._end, asked, True)
        count, size = len(listed), 0
        # A lock would fail a transactional checksum, and a corrupt key would crash TiKV.
        if self._sums_pairs and (bad := [n for n, e in enumerate(listed) if e.HasField("error")]):
            if not (count := bad[0]):
                return 1, self._end
            asked = count
        while count:
            last = listed[count - 1]
            if not (last_key := last.key or last.error.locked.key):
                return 1, self._end  # The request for that pair reports the error.
            try:
                measured = self._size(key, last_key + b"\0")
            except UnknownRequestError:
                self._count = min(MOST_PAIRS, 4 * asked)
                return self._begin_heavy(listed, last_key, FEW_PAIRS)
            if measured is None:
                self._failures += 1
                return FEW_PAIRS, self._end
            size, self._failures = measured, 0
            if size <= _MOST_BYTES or count == 1:
                break
            asked = count = max(1, count * _WANTED_BYTES // size)
            if size > 4 * _MOST_BYTES and not (self._is_raw or self._sums_pairs):
                # This may be one key's old versions, which each closer look would read again.
                self._count = count
                return self._begin_heavy(listed, last_key, min(FEW_PAIRS, count))
        fitting = count * _WANTED_BYTES // size if size else MOST_PAIRS
        self._count = max(1, min(MOST_PAIRS, 4 * asked, fitting))
        # An answer that is not full tells the scan that the Region has no more.
        return min(asked, count + 1), self._end

    def _begin_heavy(self, listed: Any, last_key: bytes, limit: int) -> tuple[int, bytes]:
        """Have the `listed` keys up to `last_key` read `limit` at a time, without measuring."""
        keys = (each.key or each.error.locked.key for each in listed)
        self._heavy_keys = [each for each in keys if b"" < each <= last_key]
        self._heavy_limit = limit
        return limit, self._end

    def _size(self, start: bytes, end: bytes) -> int | None:
        """Return the bytes of a range, or None on an error.

        They are those of its pairs, or of all its versions in the default CF.
        """
        if self._sums_pairs and self._ts is not None:
            sums = checksum_request(self._ts, [KeyRange(start, end)])
            data = self._stores.call(start, lambda store: store.tikv.Coprocessor, sums)[0].data
            return parse(ChecksumResponse, data).total_bytes if data else None
        if not self._is_raw:
            start, end = map(self._stores.region_key, (start, end))
        size = 0
        while True:
            request = RawChecksumRequest(ranges=[{"start_key": start, "end_key": end}])
            answer, region = self._raw.call(start, lambda store: store.tikv.RawChecksum, request)
            if answer.error:
                return None
            # The Region may have been split since its keys were listed.
            size, start = size + answer.total_bytes, self._raw.user_key(region.end_key)
            if not start or start >= end:
                return size
