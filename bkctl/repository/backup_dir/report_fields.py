"""Encode and decode the special field types of a report: times, durations and hashes."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, to_builtins

from bkctl.codec.text.json_struct import Written

_MAX_FLOAT = 1.7976931348623157e308
# An integer stays one, so that a report can be laid out again with the same hash.
Number = int | Annotated[float, Meta(ge=-_MAX_FLOAT, le=_MAX_FLOAT)]
"""A finite number."""
Duration = Annotated[int, Meta(ge=0, le=10**9)] | Annotated[float, Meta(ge=0, le=1e9)]
"""A plausible duration in seconds."""


def format_time(unix_seconds: float) -> str:
    """Format Unix seconds as RFC 3339 in UTC; return "" for 0, which means unknown."""
    if not unix_seconds:
        return ""
    time = datetime.fromtimestamp(unix_seconds, UTC)
    return f"{time:%Y-%m-%dT%H:%M:%S}.{time.microsecond // 1000:03d}Z"


def written(entry: object) -> dict[str, object]:
    """Convert an item of a report's list, such as a backed-up key range, to a JSON object.

    The fields of the item's `keys` attribute move to the top level of the object. Bytes become
    upper-case hexadecimal.
    """
    fields = to_builtins(entry, builtin_types=(bytes,))
    return {
        name: value.hex().upper() if isinstance(value, bytes) else value
        for name, value in (fields.pop("keys", {}) | fields).items()
    }


def _time(text: object) -> float:
    if text == "":
        return 0.0
    if not isinstance(text, str):
        raise ValueError("Expected a time as an RFC 3339 string")
    time = datetime.fromisoformat(text.replace("Z", "+00:00"))
    if time.tzinfo is None:
        raise ValueError("a time in the backup's report.json has no time zone")
    try:
        # Some times near the limits of the calendar cannot be represented in UTC.
        return datetime.fromtimestamp(time.timestamp(), UTC).timestamp()
    except (OverflowError, OSError):
        raise ValueError("the backup's report.json has a date that is out of range") from None


def _sized(text: str, *sizes: int) -> bytes:
    digits = bytes.fromhex(text)
    if len(digits) not in sizes:
        raise ValueError(
            f"the backup's report.json has a checksum of the wrong length ({len(digits)} bytes)"
        )
    return digits


if TYPE_CHECKING:
    Time = float
    Crc = int
    Sha256 = bytes
else:

    class Time(metaclass=Written):
        """An RFC 3339 time, decoded to Unix seconds; 0 if it is empty."""

        plain, read = float, _time

    class Crc(metaclass=Written):
        """A checksum of 16 hexadecimal digits."""

        plain, read = int, lambda text: int.from_bytes(_sized(text, 8), "big")

    class Sha256(metaclass=Written):
        """A SHA-256 in hexadecimal, or an empty string if it is not recorded."""

        plain, read = bytes, lambda text: _sized(text, 0, 32)
