"""Describe how a `--part` backup finds the changes since its base backup."""

from __future__ import annotations

from bkctl.regions.plan import Plan
from bkctl.source.model.base import BaseBackup


def describe_incremental(plan: Plan, base: BaseBackup) -> tuple[str, ...]:
    """Return notes that say how many ranges are compared, read by timestamp or read in full."""
    if not base.start_ts:
        return ()
    ranges = (*plan.ranges, *plan.unchanged)
    in_full = sum(brange.takes_all for brange in ranges)
    compared = sum(brange.is_compared for brange in ranges)
    ways = (
        (compared, f"compared with {base.name} (the base backup) to find the changes"),
        (len(ranges) - in_full - compared, "searched for changes by commit timestamp"),
        (in_full, f"backed up in full, because base backup {base.name} lacks those keys"),
    )
    return tuple(
        f"{'1 range is' if count == 1 else f'{count} ranges are'} {way}"
        for count, way in ways
        if count
    )
