"""Reads the write CF records of a running cluster's changed keys, skipping most unchanged keys.

TiKV tells how many keys of a range have changed, but not which. A range is therefore read only
until it has cost a fixed number of records per changed key. Its remainder is cut into parts, and
only those in which TiKV counts changes are read, in the same way. The cuts are guessed from the
keys; a bad guess costs time, and cannot lose a key.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Generator, Sequence
from itertools import pairwise
from operator import attrgetter

from bkctl.clients.changed_ranges import ChangedRange, ChangeFinder
from bkctl.clients.kv.reading import Page, Pages, last_raw_key, raw_pages
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import decode, encode
from bkctl.history.sources.cluster_locks import ClusterLocks
from bkctl.history.sources.safe_point import check_safe_point
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.verdict.notice import Notify, routine

# Asking about one more part costs about as much as reading this many records.
_RECORDS_PER_KEY = 256
_FEWEST_PARTS, _PARTS_PER_KEY, _MOST_PARTS = 4, 32, 256
_PROGRESS_SECONDS = 10.0
# Less work than this is not announced.
_MANY_KEYS, _MANY_REGIONS = 1_000_000, 16


class ClusterScan:
    """Scans a cluster for the time range (`start_ts`, `end_ts`], and reports the progress."""

    def __init__(
        self,
        raw: StoreClient,
        locks: ClusterLocks,
        start_ts: int,
        end_ts: int,
        notify: Notify,
    ) -> None:
        self._raw, self._locks, self._notify = raw, locks, notify
        self._start_ts = start_ts
        self._finder = ChangeFinder(raw, start_ts, end_ts, locks.clear, self._show_progress)
        self._expected: set[KeyRange] = set()
        self._spans: dict[KeyRange, list[ChangedRange]] = {}
        self._unread: set[ChangedRange] = set()
        self._found = self._records = 0
        self._is_searching = self._has_warned = False
        self._shown_at = time.monotonic()

    def expect(self, ranges: Sequence[KeyRange]) -> None:
        """Announce disjoint key ranges, so that the first `search` for any of them covers all."""
        self._expected = set(ranges) - self._spans.keys()

    def search(self, keys: KeyRange) -> list[ChangedRange]:
        """Return the parts of a range that may have changed, which are at most a Region each."""
        if keys not in self._spans:
            ranges = self._expected if keys in self._expected else [keys]
            self._search(sorted(ranges, key=attrgetter("start_key")))
        return self._spans[keys]

    def changed_pages(self, spans: Sequence[ChangedRange]) -> Pages:
        """Yield pages of write CF records with the history of each changed key in `spans`."""
        for whole in spans:
            pending = [whole]
            while pending:
                span = pending.pop()
                if span.keys is None:
                    self._locks.clear(span.start, span.end)
                    yield from self.pages("write", encode(span.start), encode(span.end))
                else:
                    pending += reversed((yield from self._read_front(span, span.keys)))
            self._unread.discard(whole)

    def pages(self, family: str, lower: bytes, upper: bytes) -> Pages:
        """Yield all records of a column family between two encoded keys."""
        for keys, values in raw_pages(self._raw, family, lower, upper):
            self._records += len(keys)
            self._show_progress()
            yield keys, values

    def _search(self, ranges: Sequence[KeyRange]) -> None:
        self._is_searching = True
        spans = list(self._finder.find(ranges))
        check_safe_point(self._raw.pd.gc_safe_point(), self._start_ts)
        self._found += len(spans)
        self._is_searching = False
        self._unread.update(spans)
        starts = [span.start for span in spans]
        for each in ranges:
            self._spans[each] = spans[
                bisect_left(starts, each.start_key) : bisect_left(starts, each.end_key)
            ]
        if (keys := sum(span.keys or 0 for span in spans)) >= _MANY_KEYS:
            self._notify(routine(f"reading {keys:,} changed rows in {len(spans):,} Regions"))

    def _read_front(
        self, span: ChangedRange, changed: int
    ) -> Generator[Page, None, list[ChangedRange]]:
        """Yield write CF records from the start of `span`; return the key ranges left to read.

        `changed` is the number of changed keys in `span`. The scan can stop early once it has read
        too many records per changed key.
        """
        upper, last, read = encode(span.end), b"", 0
        for keys, values in self.pages("write", encode(span.start), upper):
            read += len(keys)
            if read > changed * _RECORDS_PER_KEY:
                final = keys[len(keys) - 1]
                first, current = decode(keys[0][:-TS_SIZE]), decode(final[:-TS_SIZE])
                if first != current:
                    last = last or self._last_key(final, upper)
                    if cuts := _cuts(first, current, last, len(keys), changed):
                        # The current key may continue on the next page, so it is read again.
                        stop = bisect_left(keys.tolist(), final[:-TS_SIZE])
                        yield keys.slice(0, stop), values.slice(0, stop)
                        parts = [KeyRange(*ends) for ends in pairwise([*cuts, span.end])]
                        return list(self._finder.find(parts))
                elif self._ends_history(final, values[len(keys) - 1]):
                    yield keys, values
                    rest = ChangedRange(current + b"\0", span.end, changed)
                    return [rest] if rest.start < rest.end else []
            yield keys, values
        return []

    def _last_key(self, final: bytes, upper: bytes) -> bytes:
        return decode((last_raw_key(self._raw, "write", final, upper) or final)[:-TS_SIZE])

    def _ends_history(self, key: bytes, record: bytes) -> bool:
        """Return whether a write record is a Put or Delete at or before `start_ts`.

        Such a record has the key's initial state, so older records need not be read.
        """
        is_older = decode_ts(key[-TS_SIZE:]) <= self._start_ts
        return is_older and record[:1] in (bytes([PUT]), bytes([DELETE]))

    def _show_progress(self) -> None:
        if self._finder.problem and len(self._unread) >= _MANY_REGIONS and not self._has_warned:
            self._has_warned = True
            self._notify(
                f"scanning up to {len(self._unread):,} Regions entirely, at low priority, because "
                f"TiKV cannot tell which have changed: {self._finder.problem}. This takes a few "
                "seconds per Region; --filter selects fewer tables"
            )
        if (now := time.monotonic()) < self._shown_at + _PROGRESS_SECONDS:
            return
        self._shown_at = now
        if self._is_searching:
            message = f"looking for changes: {self._finder.checked:,} Regions checked"
        else:
            done = self._found - len(self._unread)
            message = f"reading changes: {self._records:,} records"
            if self._unread:
                message += f", {done:,} of {self._found:,} Regions"
        self._notify(routine(message))


def _cuts(first: bytes, current: bytes, last: bytes, records: int, changed: int) -> list[bytes]:
    """Return split keys that divide the unread keys from `current` to `last` into equal parts.

    `records` records were read from `first` to `current`, which gives an estimate of how many
    remain. `changed` is the number of changed keys. Return [] if a split is not worthwhile.
    """
    width = max(map(len, (first, current, last)))
    low, middle, high = (
        int.from_bytes(key.ljust(width, b"\0"), "big") for key in (first, current, last)
    )
    left = records * (high - middle) // max(1, middle - low)
    parts = min(left // _RECORDS_PER_KEY, changed * _PARTS_PER_KEY, _MOST_PARTS)
    if parts < _FEWEST_PARTS:
        return []
    numbers = {middle + (high - middle) * part // parts for part in range(1, parts)}
    cuts = (number.to_bytes(width, "big") for number in sorted(numbers))
    return [current, *(cut for cut in cuts if current < cut <= last)]
