"""Determine from the name of a log backup's file which timestamps its records can have.

    RESOLVED-UUID.meta                         6.5 to 8.5.2; RESOLVED does not bound the records
    FLUSH-START-MIN-MAX[-SYNTHETIC...].meta    8.5.3 to 8.5.5
    FLUSHSTORE-dSTARTlMINuMAX[pFLAGS].meta     8.5.6 and later
    MIN_MAX_HASH_REGION[_EPOCH].cmeta          a subcompaction
    DATE/HOUR/STORE/[schema-meta/]MIN-UUID.log the date and the hour are those of MAX, in UTC

Numbers are decimal next to a UUID, and have 16 hexadecimal digits otherwise.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import UTC, datetime

from msgspec import Struct

from bkctl.codec.tso import compose
from bkctl.mvcc.format.keys import MAX_TS

_HEX = "[0-9A-Fa-f]{16}"
_UUID = "[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_BOUNDED = (
    re.compile(rf"/{_HEX}{_HEX}-d{_HEX}l({_HEX})u({_HEX})(?:[A-Za-z]{_HEX})*\.meta$"),
    re.compile(rf"/{_HEX}-{_HEX}-({_HEX})-({_HEX})(?:-SYNTHETIC[0-9A-F]+)?\.meta$"),
    re.compile(rf"/({_HEX})_({_HEX})_{_HEX}_[\d_]+\.cmeta$"),
)
_DATA = re.compile(rf"/(\d{{8}}/\d\d)/\d+/(?:schema-meta/)?(\d{{1,20}})-{_UUID}\.log$")
_RESOLVED = re.compile(rf"/([1-9]\d{{0,19}})-{_UUID}\.meta$")
_FLUSHED = re.compile(rf"/({_HEX})(?:{_HEX})?-d?{_HEX}[-l][^/]*\.meta$")
_HOUR_MS = 3_600_000
_USUAL_LAG = compose(24 * _HOUR_MS)


class TimestampRange(Struct, frozen=True, gc=False):
    """The timestamps from `first` to `last`, both inclusive."""

    first: int
    last: int

    def overlaps(self, other: TimestampRange) -> bool:
        """Return whether a timestamp is in both ranges."""
        return self.first <= other.last and other.first <= self.last

    def __and__(self, other: TimestampRange) -> TimestampRange:
        return TimestampRange(max(self.first, other.first), min(self.last, other.last))


ALL_TIMES = TimestampRange(0, MAX_TS)


def span_of(ranges: Iterable[TimestampRange]) -> TimestampRange:
    """Return the smallest range that contains `ranges`, or ALL_TIMES if there are none."""
    listed = list(ranges) or [ALL_TIMES]
    return TimestampRange(min(each.first for each in listed), max(each.last for each in listed))


def times_of(name: str) -> TimestampRange:
    """Return the range of the timestamps in a file's keys, or ALL_TIMES if the name lacks it."""
    times = ALL_TIMES
    if match := next(filter(None, (pattern.search(name) for pattern in _BOUNDED)), None):
        times = TimestampRange(int(match[1], 16), int(match[2], 16))
    elif match := _DATA.search(name):
        try:
            hour = datetime.strptime(match[1], "%Y%m%d/%H").replace(tzinfo=UTC)
        except ValueError:
            return ALL_TIMES
        times = TimestampRange(
            int(match[2]), compose(int(hour.timestamp()) * 1000 + _HOUR_MS, 0) - 1
        )
    return times if times.first <= times.last else ALL_TIMES


def likely_times_of(name: str) -> TimestampRange | None:
    """Estimate the time range of a `.meta` file that TiKV 8.5.2 or older named, or return None.

    The estimate is not a guarantee. A caller that skips files by it must check, by the names of the
    data files, that it has missed nothing.
    """
    if not (resolved := resolved_ts_of(name)):
        return None
    return TimestampRange(resolved - _USUAL_LAG, resolved + _USUAL_LAG)


def end_of(names: Iterable[str]) -> int:
    """Return the latest time that the names of `.meta` files show, or 0."""
    ends = (resolved_ts_of(name) or times_of(name).last for name in names)
    return max((ts for ts in ends if ts != MAX_TS), default=0)


def flush_ts_of(name: str) -> int:
    """Return when TiKV 8.5.3 or later began to write a `.meta` file, or else 0."""
    return int(match[1], 16) if (match := _FLUSHED.search(name)) else 0


def resolved_ts_of(name: str) -> int:
    """Return the timestamp in the name of a `.meta` file of TiKV 8.5.2 or older, or else 0."""
    return int(match[1]) if (match := _RESOLVED.search(name)) else 0
