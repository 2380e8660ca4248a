"""Parse option values that are sizes, rates, shares or durations."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from bkctl.codec.text.duration import parse_duration
from bkctl.codec.text.size import parse_size
from bkctl.errors import UsageError

# A lower rate is almost certainly a confusion with br's --ratelimit, which is in MiB.
_LEAST_RATE = 1024


def size(name: str, text: str) -> int:
    """Parse a size into bytes (at least 1), or raise UsageError that names option `name`."""
    with naming_option(name):
        found = parse_size(text)
    if found < 1:
        raise UsageError(f"{name}: the size must be at least 1 byte")
    return found


def rate(name: str, text: str | None) -> int | None:
    """Parse a rate limit such as `50MiB` into bytes per second, or return None if `text` is None.

    Raise UsageError, naming the option `name`, if the rate is invalid or too low.
    """
    if text is None:
        return None
    bytes_per_second = size(name, text)
    if bytes_per_second < _LEAST_RATE:
        raise UsageError(
            f"{name}: {bytes_per_second} bytes per second is too low; add a unit, as in 50MiB"
        )
    return bytes_per_second


def share(name: str, text: str) -> float:
    """Parse `none`, `all` or a percentage into a fraction, or raise UsageError."""
    word = text.strip().lower()
    word = {"none": "0%", "0": "0%", "all": "100%"}.get(word, word)
    if re.fullmatch(r"[0-9]{1,3}(\.[0-9]+)? ?%", word) and (percent := float(word[:-1])) <= 100:
        return percent / 100
    raise UsageError(f"{name}: {text[:40]!a} is not none, all or a percentage such as 10%")


def duration(name: str, text: str) -> int:
    """Parse a duration into seconds, or raise UsageError that names option `name`."""
    with naming_option(name):
        return parse_duration(text)


@contextmanager
def naming_option(name: str) -> Iterator[None]:
    """Put the option's `name` in front of the message of any UsageError raised in the block."""
    try:
        yield
    except UsageError as e:
        raise UsageError(f"{name}: {e}") from None
