"""What a report has in a form of its own: times, checksums and hashes; and numbers of seconds."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, to_builtins

from bkctl.codec.json_struct import Written

_MAX_FLOAT = 1.7976931348623157e308
Number = Annotated[float, Meta(ge=-_MAX_FLOAT, le=_MAX_FLOAT)]
"""A finite number."""
Duration = Annotated[float, Meta(ge=0, le=1e9)]
"""A number of seconds that something can have taken."""


def format_time(unix_seconds: float) -> str:
    """Give a moment as RFC 3339 in UTC; 0 is not known, and empty."""
    if not unix_seconds:
        return ""
    time = datetime.fromtimestamp(unix_seconds, timezone.utc)
    return f"{time:%Y-%m-%dT%H:%M:%S}.{time.microsecond // 1000:03d}Z"


def written(entry: object) -> dict[str, object]:
    """An entry of a report's list: its keys are among its fields, in upper-case hexadecimal."""
    fields = to_builtins(entry, builtin_types=(bytes,))
    return {
        name: value.hex().upper() if isinstance(value, bytes) else value
        for name, value in (fields.pop("keys", {}) | fields).items()
    }


def _time(text: object) -> float:
    if text == "":
        return 0.0
    if not isinstance(text, str):
        raise ValueError("Expected a time")
    time = datetime.fromisoformat(text.replace("Z", "+00:00"))
    if time.tzinfo is None:
        raise ValueError("a time without its zone")
    try:
        # Of times at the ends of the calendar, some cannot be shown in UTC.
        return datetime.fromtimestamp(time.timestamp(), timezone.utc).timestamp()
    except (OverflowError, OSError):
        raise ValueError("no time") from None


def _sized(text: str, *sizes: int) -> bytes:
    digits = bytes.fromhex(text)
    if len(digits) not in sizes:
        raise ValueError(f"{len(digits)} bytes")
    return digits


if TYPE_CHECKING:
    Time = float
    Crc = int
    Sha256 = bytes
else:

    class Time(metaclass=Written):
        """An RFC 3339 time, in unix seconds; 0 where there is none."""

        plain, read = float, _time

    class Crc(metaclass=Written):
        """A checksum of 16 hexadecimal digits."""

        plain, read = int, lambda text: int.from_bytes(_sized(text, 8), "big")

    class Sha256(metaclass=Written):
        """A SHA-256 in hexadecimal; empty where there is none."""

        plain, read = bytes, lambda text: _sized(text, 0, 32)
