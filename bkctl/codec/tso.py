"""Build, parse and format TiKV timestamps (TSOs).

TSO, 64 bits:  physical milliseconds since 1970, UTC (46 bits) | logical counter (18 bits)
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta

from bkctl.codec.text.duration import parse_duration_ms
from bkctl.errors import UsageError

LOGICAL_BITS = 18
MAX_TSO = (1 << 64) - 1
_MAX_LOGICAL = (1 << LOGICAL_BITS) - 1
_MAX_PHYSICAL_MS = MAX_TSO >> LOGICAL_BITS
_EPOCH = datetime(1970, 1, 1)
# Longer numbers are out of range anyway, and the limit protects int() from huge input.
_MAX_DIGITS = 40

_INTEGER = re.compile(r"[0-9]+")
_AGO = re.compile(r"-([0-9].*[a-z])", re.IGNORECASE)
# Go writes the zone's abbreviation after its offset.
_ZONE = r"(?: ?(Z|UTC|GMT|[+-]\d\d(?::?\d\d)?)(?:(?<=\d{4}) (?:[A-Z]{3,5}|[+-]\d+))?)?"
_CLOCK = r"(\d\d):(\d\d)(?::(\d\d)(?:\.(\d+))?)?" + _ZONE
_TIME = re.compile(rf"(\d{{4}})[-/](\d\d)[-/](\d\d)(?:[T -]{_CLOCK})?", re.ASCII | re.IGNORECASE)
# The times in mysql.tidb, such as the GC safe point.
_COMPACT_TIME = re.compile(rf"(\d{{4}})(\d\d)(\d\d)-{_CLOCK}", re.ASCII)
# A time as it is in a line of TiDB's log or slow query log.
_LOGGED = re.compile(r"\[(.*)\]|(?:# )?Time: (.*)")
# The default name of a backup: its end time and its kind.
_NAME = re.compile(r"(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)(?:\.(\d+))?(Z)(?:-[a-z-]+)?", re.ASCII)
# The plausible Unix times in seconds (2015 to 2100), and the unit by the number of extra digits.
_UNIX_TIMES = range(1_420_070_400, 4_102_444_800)
_UNIX_UNITS = {0: "seconds", 3: "milliseconds", 6: "microseconds"}
_CLOCKS_DIFFER = 5 * 60
IN_FLIGHT = (120 * 1000) << LOGICAL_BITS
"""The longest expected time from taking a commit timestamp until the write is visible.

It is two minutes, expressed as a difference between TSOs.
"""
_FORMS = (
    "specify a TSO integer, a time like 2026-11-23T10:15:00Z, now, or a relative time like "
    "-15m (s, m, h, d, w)"
)


class EndOfMillisecond(int):
    """The last TSO of a millisecond that a user wrote as the end of a time range."""


class BeforeMillisecond(int):
    """The last TSO before a millisecond that a user wrote as the start of a time range."""


def compose(physical_ms: int, logical: int = 0) -> int:
    """Build a TSO from Unix milliseconds and a logical counter.

    Raises UsageError if either value is out of range.
    """
    if not 0 <= physical_ms <= _MAX_PHYSICAL_MS:
        raise UsageError(
            f"the Unix time {physical_ms} ms is outside the range of a TSO, which is from "
            f"{format_ts(0)} to {to_datetime(MAX_TSO):%Y-%m-%d}; specify a time in that range"
        )
    if not 0 <= logical <= _MAX_LOGICAL:
        raise UsageError(
            f"invalid timestamp: a TSO's logical part is 0 to {_MAX_LOGICAL}, not {logical}"
        )
    return physical_ms << LOGICAL_BITS | logical


def physical_ms(ts: int) -> int:
    """Return a TSO's physical part, in milliseconds since 1970 (UTC)."""
    return ts >> LOGICAL_BITS


def logical(ts: int) -> int:
    """Return a TSO's logical counter, which orders timestamps within one millisecond."""
    return ts & _MAX_LOGICAL


def end_of_millisecond(ts: int) -> int:
    """Return the last TSO that has the same physical part."""
    return ts | _MAX_LOGICAL


def fit_end(end_ts: int, source_end: int) -> int:
    """Return `end_ts`, or `source_end` if the user specified the millisecond of `source_end`.

    `source_end` is the last TSO that the data source covers. A time in milliseconds stands for the
    last TSO of that millisecond, which could otherwise be just past the available data.
    """
    if isinstance(end_ts, EndOfMillisecond) and end_ts == end_of_millisecond(source_end):
        return source_end
    return int(end_ts)


def to_datetime(ts: int) -> datetime:
    """Return a TSO's physical time as a timezone-aware datetime in UTC."""
    naive = _EPOCH + timedelta(milliseconds=physical_ms(ts))
    return naive.replace(tzinfo=UTC)


def format_ts(ts: int) -> str:
    """Format a TSO as RFC 3339 in UTC with milliseconds, adding the logical counter if not 0."""
    moment = to_datetime(ts)
    text = f"{moment:%Y-%m-%dT%H:%M:%S}.{moment.microsecond // 1000:03d}Z"
    return f"{text}, logical {logical(ts)}" if logical(ts) else text


def describe_ts(ts: int) -> str:
    """Format a TSO for a message: its number, and then its time in parentheses."""
    return f"{ts} ({format_ts(ts)})"


def is_relative_timestamp(text: str) -> bool:
    """Return whether a timestamp is relative to the current time, like `now` or `-15m`."""
    text = text.strip()
    return text.lower() == "now" or _parse_relative_ms(text) is not None


def names_millisecond(text: str) -> bool:
    """Return whether a timestamp is a time with a fraction of a second, as bkctl prints them."""
    moment = _match_time(text.strip())
    return moment is not None and moment[7] is not None


def is_in_future(ts: int, now: float) -> bool:
    """Return whether a TSO is more than five minutes in the future.

    The margin allows for a difference between clocks. `now` is the current time in Unix seconds.
    """
    return physical_ms(ts) > (now + _CLOCKS_DIFFER) * 1000


def parse_timestamp(text: str, *, now_ms: int | None = None) -> int:
    """Parse a timestamp that a user wrote, and return it as a TSO.

    The accepted forms are a TSO (decimal, 0 to 2^64-1), a time with a zone (RFC 3339, br's
    `2026-12-20 10:00:00 +08:00`, or as in TiDB's logs), `now`, a relative time such as `-15m` or
    `-1d12h`, and a default backup name, which contains the backup's end time. A time is truncated
    to the millisecond and has a logical part of 0. `now_ms` overrides the clock.

    Raises UsageError for any other text, and for a number that looks like a Unix time, because as a
    TSO it would be older than any data.
    """
    text = text.strip()
    if _INTEGER.fullmatch(text):
        return _parse_integer(text)
    if text.lower() == "now":
        return compose(_clock(now_ms))
    if (span_ms := _parse_relative_ms(text)) is not None:
        if (target_ms := _clock(now_ms) - span_ms) < 0:
            raise UsageError(
                f"the relative time {_quote_input(text)} is before 1970; specify a shorter duration"
            )
        return compose(target_ms)
    if moment := _match_time(text):
        return _parse_time(text, moment)
    raise UsageError(f"{_quote_input(text)} is not a valid timestamp; {_FORMS}")


def _match_time(text: str) -> re.Match[str] | None:
    if logged := _LOGGED.fullmatch(text):
        text = logged[1] or logged[2] or ""
    return _TIME.fullmatch(text) or _COMPACT_TIME.fullmatch(text) or _NAME.fullmatch(text)


def _clock(now_ms: int | None) -> int:
    return time.time_ns() // 1_000_000 if now_ms is None else now_ms


def _parse_integer(text: str) -> int:
    ts = int(text) if len(text) <= _MAX_DIGITS else MAX_TSO + 1
    if ts > MAX_TSO:
        raise UsageError(
            f"{_quote_input(text)} is too large for a TSO, which is at most {MAX_TSO}; check the "
            "number for extra digits"
        )
    for digits, unit in _UNIX_UNITS.items():
        if ts // 10**digits in _UNIX_TIMES:
            formatted_time = format_ts(compose(ts * 1000 // 10**digits))
            raise UsageError(f"{text} is a Unix time in {unit}, not a TSO; write {formatted_time}")
    return ts


def _parse_relative_ms(text: str) -> int | None:
    """Return the milliseconds in a relative time such as `-15m`, or None for other text."""
    ago = _AGO.fullmatch(text)
    return None if ago is None else parse_duration_ms(ago[1])


def _parse_time(text: str, match: re.Match[str]) -> int:
    year, month, day, hour, minute, second, fraction, zone = match.groups()
    if zone is None:
        raise UsageError(
            f"{_quote_input(text)} has no time zone; write it as "
            f"{year}-{month}-{day}T{hour or '00'}:{minute or '00'}:{second or '00'}Z for UTC, or "
            "replace Z with an offset like +02:00"
        )
    try:
        local = datetime(int(year), int(month), int(day), int(hour), int(minute), int(second or 0))
        since_epoch = local - _EPOCH - _offset(zone)
    except ValueError as e:
        raise UsageError(
            f"{_quote_input(text)} is not a valid time: {e}; write it like 2026-11-23T10:15:00Z"
        ) from None
    # Truncate the fraction rather than round it: a backup must not go past the requested time.
    millis = int(((fraction or "") + "000")[:3])
    since_ms = since_epoch // timedelta(milliseconds=1) + millis
    if not 0 <= since_ms <= _MAX_PHYSICAL_MS:
        raise UsageError(
            f"{_quote_input(text)} is outside the range of a TSO, which is from 1970 to "
            f"{to_datetime(MAX_TSO):%Y-%m-%d}; specify a time in that range"
        )
    return compose(since_ms)


def _offset(zone: str) -> timedelta:
    """Return the UTC offset of a zone (Z or ±hh:mm); raise ValueError if it is out of range."""
    if zone.isalpha():
        return timedelta()
    hours, minutes = int(zone[1:3]), int(zone[3:].lstrip(":") or 0)
    if hours > 23 or minutes > 59:
        raise ValueError(f"the UTC offset {zone} is out of range")
    ahead = timedelta(hours=hours, minutes=minutes)
    return -ahead if zone[0] == "-" else ahead


def _quote_input(text: str) -> str:
    return ascii(text if len(text) <= 60 else text[:57] + "...")
