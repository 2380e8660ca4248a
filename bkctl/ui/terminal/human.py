"""Format sizes, counts and durations in human-readable form."""

from __future__ import annotations

from collections.abc import Sequence

_MINUTE, _HOUR, _DAY = 60, 3600, 86400


def format_count(count: int, noun: str | None = None, plural: str | None = None) -> str:
    """Format a count with thousands separators and an optional noun: `1,234`, `2 regions`."""
    if noun is None:
        return f"{count:,}"
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def format_names(names: Sequence[str], most: int = 5) -> str:
    """Format a list of names for a message, showing at most `most` of them.

    The text says how many names were left out. An empty list is shown as `none`.
    """
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return (", ".join(names[:most]) or "none") + more


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units: `0s`, `45s`, `2m10s`, `1h02m`, `3d04h`."""
    left = max(0, round(seconds))
    if left < _MINUTE:
        return f"{left}s"
    if left < _HOUR:
        return f"{left // _MINUTE}m{left % _MINUTE:02d}s"
    if left < _DAY:
        return f"{left // _HOUR}h{left % _HOUR // _MINUTE:02d}m"
    return f"{left // _DAY}d{left % _DAY // _HOUR:02d}h"


def format_share(share: float) -> str:
    """Format a fraction as a percentage: `100%`, `16.72%`."""
    return f"{share * 100:.4g}%"
