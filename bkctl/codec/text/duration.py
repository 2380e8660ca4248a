"""Parse durations such as `90s`, `30m`, `1h30m`, `1.5h`, `5min` and `2 days`."""

from __future__ import annotations

import re
from decimal import Decimal

from bkctl.errors import UsageError

_SECONDS = {
    name: seconds
    for seconds, names in (
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3600, "h hr hrs hour hours"),
        (86400, "d day days"),
        (604800, "w week weeks"),
    )
    for name in names.split()
}
_PART = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)\s*([A-Za-z]+)\s*", re.ASCII)


_MONTH, _YEAR = 31 * 86400, 366 * 86400
_CALENDAR = re.compile(
    r"\s*(?:(\d{1,4})\s*(?:years?|yrs?|y)\s*)?(?:(\d{1,4})\s*(?:months?|mo)\s*)?(.*)",
    re.ASCII | re.IGNORECASE | re.DOTALL,
)


def parse_retention(text: str) -> tuple[int, int | None]:
    """Parse a retention period such as `30d` or `1y6mo`; years and months get their longest length.

    Return the period in seconds, and an alternative reading or None. Only a text such as `6m` has
    an alternative: it means minutes here but months in restic, so the second value is that many
    months in seconds. Raise UsageError if the text is invalid.
    """
    parts = _CALENDAR.fullmatch(text)
    assert parts is not None
    years, months, rest = parts.groups()
    rest_ms = parse_duration_ms(rest) if rest or not (years or months) else 0
    minutes = re.fullmatch(r"(\d{1,9})\s*m\s*", rest, re.ASCII)
    if rest_ms is None or (years and minutes):
        raise UsageError(
            f"{text[:40]!a} is not a valid duration; write 30d, 6mo or 1y6mo (units: s, min, h, d, "
            "w, mo, y)"
        )
    seconds = int(years or 0) * _YEAR + int(months or 0) * _MONTH + rest_ms // 1000
    return seconds, int(minutes[1]) * _MONTH if minutes and not months else None


def parse_duration(text: str) -> int:
    """Parse a duration into seconds, rounded down. Raises UsageError if it is invalid."""
    if (found := parse_duration_ms(text)) is None:
        raise UsageError(
            f"{text[:40]!a} is not a valid duration; write 30d, 36h, 90m or 1h30m (units: s, m, "
            "h, d, w)"
        )
    return found // 1000


def parse_duration_ms(text: str) -> int | None:
    """Parse a duration into milliseconds, or return None if it is invalid.

    Larger units must come first, and each unit may appear only once.
    """
    text, at, total, least = text.strip(), 0, Decimal(0), float("inf")
    while part := _PART.match(text, at):
        # A capital M is ambiguous: it could mean minutes or months.
        seconds = None if part[2] == "M" else _SECONDS.get(part[2].lower())
        if seconds is None or seconds >= least:
            return None
        total += Decimal(part[1]) * seconds
        at, least = part.end(), seconds
    return int(total * 1000) if at and at == len(text) else None
