"""Limits a requested time range to the time that a source has reached."""

from __future__ import annotations

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError


def limit_end(start_ts: int, end_ts: int | None, now: int) -> tuple[int, list[str]]:
    """Return the end of the time range, which is at most `now`, and a note if it was moved.

    Raise UsageError if the time range starts after `now`.
    """
    if start_ts > now:
        raise UsageError(
            f"the time range starts at {format_ts(start_ts)}, which is in the future: it is now "
            f"{format_ts(now)}. Specify an earlier time"
        )
    if end_ts is None or end_ts <= now:
        return now if end_ts is None else end_ts, []
    return now, [
        f"{format_ts(end_ts)} is in the future, so the changes end at {format_ts(now)}; for the "
        "rest, repeat the command after that time"
    ]
