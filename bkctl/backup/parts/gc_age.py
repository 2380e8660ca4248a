"""Tell whether the end timestamp of a `--part` backup is old enough for GC to have passed it."""

from __future__ import annotations

from bkctl.codec.tso import format_ts, physical_ms

_GC_LIFE_MINUTES = 10
"""The default of tidb_gc_life_time."""


def may_be_collected(end_ts: int, now: float) -> bool:
    """Return whether GC with default settings may have passed `end_ts` at the Unix time `now`."""
    return now - physical_ms(end_ts) / 1000 > _GC_LIFE_MINUTES * 60


def describe_missing_ranges(end_ts: int) -> str:
    """Return a note that GC may have removed data that an unpublished backup still needs."""
    return (
        f"{_describe_age(end_ts)}. If GC has passed it, the missing key ranges can no longer be "
        "backed up; in that case, start a new backup by running bkctl backup --part without "
        "--name and --end-ts on every host"
    )


def describe_unknown_safe_point(end_ts: int) -> str:
    """Return a message that GC may have passed `end_ts`, for a store with no known safe point."""
    return (
        f"{_describe_age(end_ts)}, and this store has no record of the GC safe point. If GC has "
        "passed the end timestamp, the backup would lack rows; add --pd or --gc-safe-point so "
        "that bkctl can check this"
    )


def _describe_age(end_ts: int) -> str:
    return (
        f"the end timestamp ({format_ts(end_ts)}) is older than TiDB's default GC life time of "
        f"{_GC_LIFE_MINUTES} minutes"
    )
