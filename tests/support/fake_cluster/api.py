"""Check a request against the store's API version, which TiKV does before any other check."""

from __future__ import annotations

_NAMES = ("V1", "V1ttl", "V2")
V1, V1TTL, V2 = range(3)


def problem_with(
    ours: int, asked: int, command: str, start: bytes, end: bytes = b"", *, is_raw: bool
) -> str | None:
    """Return TiKV's error for a request for [start, end) or the key `start`, or None if valid."""
    if (ours, asked) == (V1, V1) or ((ours, asked) == (V1TTL, V1) and is_raw):
        return None
    if ours != V2 or asked == V1TTL or (asked == V1 and is_raw):
        return (
            f"Error(ApiVersionNotMatched {{ cmd: {command}, storage_api_version: {_NAMES[ours]}, "
            f"req_api_version: {_NAMES[asked]} }})"
        )
    allowed = b"mt" if asked == V1 else b"r" if is_raw else b"x"
    mode = start[:1]
    # A transactional scan's bounds are checked after encoding, so the next mode's byte is no end.
    is_within = end[:1] == mode if command == "scan" else end <= bytes([sum(mode) + 1])
    if mode and mode in allowed and is_within:
        return None
    return (
        f"Error(InvalidKeyMode {{ cmd: {command}, storage_api_version: V2, "
        f'key: "{start.hex().upper()}" }})'
    )
