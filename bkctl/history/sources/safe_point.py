"""Rejects a time range that GC has reached, and blocks GC while a time range is being read."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import GcPassedError
from bkctl.source.gc_hold import GcHold

STOP_GC = "first stop GC with SET GLOBAL tidb_gc_enable = OFF, and turn it on when you are done"
_LOG = "read a log backup with --storage and --log"
OLDER_SOURCES = (
    f"{_LOG}. Without one, bkctl undo with --db or --topology "
    "and without --apply prints the uncertain rows that remain in the stores"
)


class GcState(Struct, frozen=True):
    """A source's GC safe point if it is known, and bkctl's service safe point if PD is used.

    Without `has_tidb`, another application runs GC, and no SQL statement can stop it.
    """

    safe_point: int | None = None
    hold: GcHold | None = None
    has_tidb: bool = True


@runtime_checkable
class Collected(Protocol):
    """A history from which GC can remove versions."""

    gc: GcState


def check_safe_point(safe_point: int | None, start_ts: int, *, has_tidb: bool = True) -> None:
    """Raise GcPassedError if GC may have removed versions that were current at `start_ts`."""
    if safe_point is not None and safe_point > start_ts:
        cause = (
            f"changes since {format_ts(start_ts)} cannot be read: the GC safe point is "
            f"{safe_point} ({format_ts(safe_point)}), so older versions may have been removed. "
            "Start at the safe point or later"
        )
        error = GcPassedError(
            f"{STOP_GC}. The {cause}, or {OLDER_SOURCES}" if has_tidb else f"the {cause}, or {_LOG}"
        )
        error.safe_point = safe_point
        raise error


def hold_history(hold: GcHold, cluster_id: int, start_ts: int, *, has_tidb: bool) -> None:
    """Set a service GC safe point at `start_ts`; raise GcPassedError if GC is already past it."""
    try:
        hold.begin(cluster_id, 0, start_ts)
    except GcPassedError as e:
        check_safe_point(e.safe_point, start_ts, has_tidb=has_tidb)
        raise
