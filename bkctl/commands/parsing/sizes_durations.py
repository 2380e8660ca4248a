"""What the texts of options mean that are amounts: sizes, rates and spans of time."""

from __future__ import annotations

from bkctl.codec.duration import parse_duration
from bkctl.codec.size import parse_size
from bkctl.errors import UsageError

# Nobody wants less; who gives less thinks of br's --ratelimit, which is in MiB.
_LEAST_RATE = 1024


def size(name: str, text: str) -> int:
    """The bytes that an option's text means, at least 1; UsageError naming the option."""
    try:
        found = parse_size(text)
    except UsageError as e:
        raise UsageError(f"{name}: {e}") from None
    if found < 1:
        raise UsageError(f"{name}: it must be at least 1 byte")
    return found


def rate(name: str, text: str | None) -> int | None:
    """The bytes a second that an option's text means, None for no bound; UsageError naming it."""
    if text is None:
        return None
    found = size(name, text)
    if found < _LEAST_RATE:
        raise UsageError(f"{name}: {found} bytes a second are too few; write it like 50MiB")
    return found


def duration(name: str, text: str) -> int:
    """The seconds that an option's text means; UsageError naming the option."""
    try:
        return parse_duration(text)
    except UsageError as e:
        raise UsageError(f"{name}: {e}") from None
