"""Converts TIMESTAMP values, which TiDB stores in UTC, to a time zone."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache, lru_cache, partial
from zoneinfo import ZoneInfo, available_timezones

import numpy as np
from msgspec.structs import replace

from bkctl.codec.strings import I64, Mask
from bkctl.errors import UsageError
from bkctl.tidb.values.decode_column import Moments

_OFFSET = re.compile(r"([+-])(\d{1,2}):(\d{2})", re.ASCII)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY = 86400
_PERIOD = 6 * 1440
"""No time zone changes its offset twice within this many minutes."""
_UTC = ("", "UTC", "+00:00")


def parse_zone(text: str) -> tzinfo:
    """Parse a time zone such as Europe/Berlin or +08:00; raise UsageError if it is unknown."""
    if found := _OFFSET.fullmatch(text):
        offset = timedelta(hours=int(found[2]), minutes=int(found[3]))
        if offset < timedelta(hours=15):
            return timezone(-offset if found[1] == "-" else offset)
    try:
        return ZoneInfo(text)
    except (ValueError, OSError, KeyError):
        raise UsageError(
            f"--time-zone {text!a}: unknown time zone; specify a name such as Europe/Berlin or an "
            "offset such as +08:00"
        ) from None


def sql_time_zone(text: str) -> str:
    """Convert a valid --time-zone argument to a value for the SQL statement `SET time_zone`."""
    return "+00:00" if text in _UTC else text


@lru_cache(maxsize=1)
def time_zone_converter(text: str) -> ZoneConverter | None:
    """Return the converter of UTC TIMESTAMPs to the time zone `text`, or None for UTC."""
    return None if text in _UTC else ZoneConverter(parse_zone(text))


class ZoneConverter:
    """Converts TIMESTAMP values from UTC to the local time of a time zone."""

    def __init__(self, zone: tzinfo) -> None:
        self._zone = zone

    def __call__(self, found: Moments) -> Moments:
        is_real = found.is_real
        seconds = np.where(is_real, found.days * _DAY + found.second, 0)
        # No zone changes its offset within a minute.
        minutes, places = np.unique(seconds // 60, return_inverse=True)
        offsets = np.array([_offset(self._zone, each) for each in minutes.tolist()], np.int64)
        local = seconds + offsets[places.ravel()]
        months = (local // _DAY).astype("datetime64[D]").astype("datetime64[M]")
        number = months.astype(np.int64)
        day = local // _DAY - months.astype("datetime64[D]").astype(np.int64) + 1
        shifted = replace(
            found, year=number // 12 + 1970, month=number % 12 + 1, day=day, second=local % _DAY
        )
        return Moments(
            *(
                np.where(is_real, getattr(shifted, name), getattr(found, name))
                for name in Moments.__struct_fields__
            )
        )

    def repeats(self, minutes: I64) -> bool:
        """Return whether the local time of any of the Unix times, in minutes, occurs twice."""
        return bool(_are_repeated(minutes, partial(_repeated_in, self._zone)).any())


def repeats_in_some_zone(minutes: I64) -> Mask:
    """Mark the Unix times, in minutes, whose local time occurs twice in any known time zone."""
    return _are_repeated(minutes, _repeated)


def _are_repeated(minutes: I64, spans_in: Callable[[int], set[tuple[int, int]]]) -> Mask:
    periods = np.unique(minutes[minutes >= 0] // _PERIOD).tolist()
    near = sorted({each + step for each in periods for step in (-1, 0, 1)})
    spans = np.array([e for period in near for e in spans_in(period)], np.int64).reshape(-1, 2)
    begun, ended = (np.searchsorted(np.sort(each), minutes, "right") for each in spans.T)
    found: Mask = (begun > ended) & (minutes >= 0)
    return found


@cache
def _all_zones() -> list[tzinfo]:
    return [ZoneInfo(name) for name in available_timezones()]


@cache
def _repeated(period: int) -> set[tuple[int, int]]:
    return {span for zone in _all_zones() for span in _repeated_in(zone, period)}


def _repeated_in(zone: tzinfo, period: int) -> set[tuple[int, int]]:
    """Return the span of minutes around the moment in a period at which the clock is set back."""
    minutes = range(period * _PERIOD, (period + 1) * _PERIOD + 1)
    before, after = _offset(zone, minutes[0]), _offset(zone, minutes[-1])
    if after >= before:
        return set()
    at = minutes[-bisect_right(minutes[::-1], after, key=partial(_offset, zone))]
    return {(at - (before - after) // 60, at + (before - after) // 60)}


def _offset(zone: tzinfo, minute: int) -> int:
    moment = (_EPOCH + timedelta(minutes=minute)).astimezone(zone)
    offset = moment.utcoffset()
    assert offset is not None
    return round(offset.total_seconds())
