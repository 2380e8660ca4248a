"""Refuses a time range that GC has reached, and keeps GC away from one that is being read."""

from __future__ import annotations

from bkctl.codec.tso import format_ts
from bkctl.errors import GcPassedError
from bkctl.source.gc_hold import GcHold


def check_safe_point(safe_point: int | None, start_ts: int) -> None:
    """Raise GcPassedError if GC may have removed versions that were current at `start_ts`."""
    if safe_point is not None and safe_point > start_ts:
        error = GcPassedError(
            f"cannot read the changes since {format_ts(start_ts)}: the GC safe point is "
            f"{safe_point} ({format_ts(safe_point)}), so older versions may have been removed. "
            "Start at the safe point or later, or read a log backup with --storage and --log"
        )
        error.safe_point = safe_point
        raise error


def hold_history(hold: GcHold, cluster_id: int, start_ts: int) -> None:
    """Keep GC from the versions since `start_ts`; raise GcPassedError if it is too late."""
    try:
        hold.begin(cluster_id, 0, start_ts)
    except GcPassedError as e:
        check_safe_point(e.safe_point, start_ts)
        raise
