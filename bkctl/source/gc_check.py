"""Check that GC has kept the versions that a backup reads, and set a service safe point."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import compose, format_ts
from bkctl.errors import GcPassedError
from bkctl.source.cluster_time import newest_commit
from bkctl.source.gc_hold import check_gc_safe_point
from bkctl.source.model.base import NO_BASE, BaseBackup
from bkctl.source.model.request import SourceRequest
from bkctl.source.plan.gc_passed import accept_gc_passed, has_accepted_gc
from bkctl.source.plan.restored_stores import (
    MAX_RECORD_HEAD,
    RECORD_NAME,
    check_has_history,
    check_restore_finished,
)
from bkctl.source.plan.tidb_safe_point import (
    check_snapshot_safe_point,
    fallback_safe_point,
    lack_safe_point_region,
    latest_pairs,
    parse_time,
    stored_safe_point,
)

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.model.scope import Scope

__all__ = [
    "MAX_RECORD_HEAD",
    "RECORD_NAME",
    "accept_gc_passed",
    "check_gc",
    "check_has_history",
    "check_restore_finished",
    "check_snapshot_safe_point",
    "check_unread_safe_point",
    "has_accepted_gc",
    "latest_pairs",
    "parse_time",
    "protect_from_gc",
    "stored_safe_point",
]

_GC_LIFE_TIME = compose(600_000)
"""TiDB's default and shortest GC life time, as a TSO difference."""


class GcCheck[Request: SourceRequest](Struct, frozen=True):
    """The result of comparing a time range with the GC safe point.

    - `request`: has all keys as uncertain if GC has passed the end, and the user accepts that.
    - `safe_point`: the GC safe point, if PD, the user or the stores have it.
    - `is_known`: whether anything shows how far GC has come.
    """

    request: Request
    safe_point: int | None
    is_known: bool


def check_gc[Request: SourceRequest](
    request: Request, scope: Scope, stores: Stores, base: BaseBackup = NO_BASE
) -> GcCheck[Request]:
    """Check that GC has kept the versions of `scope`, and hold back GC if requested.

    The GC safe point that TiDB saved in `stores` is used if no other is known.
    """
    check_has_history(stores, scope, needs_start=bool(scope.start_ts and not base.name))
    request = check_restore_finished(request, stores, scope)
    if stores.pd_safe_point is not None:
        point = max(stores.pd_safe_point, request.gc_safe_point or 0)
        request = replace(request, gc_safe_point=point)
    stored_point = fallback_safe_point(request, scope, stores)
    try:
        if request.gc_safe_point is None and request.gc_hold is None and stored_point is None:
            check_unread_safe_point(scope, stores)
        protect_from_gc(request, scope, stores.ident.cluster_id, base, stored_point)
    except GcPassedError as e:
        if scope.start_ts:
            raise
        request = accept_gc_passed(request, e)
    safe_point = stored_point if request.gc_safe_point is None else request.gc_safe_point
    return GcCheck(request, safe_point, any((request.gc_safe_point, request.gc_hold, stored_point)))


def check_unread_safe_point(scope: Scope, stores: Stores) -> None:
    """Raise GcPassedError if GC may have passed the end, and only other stores can tell."""
    if scope.is_raw or not lack_safe_point_region(stores):
        return
    too_late = scope.end_ts + _GC_LIFE_TIME
    if newest_commit(stores, too_late) >= too_late:
        raise GcPassedError(
            f"cannot read the stores as of {format_ts(scope.end_ts)}: GC may have passed that "
            "time, and TiDB's record of the GC safe point is on other stores. Add those stores, or "
            "specify --pd or a later time"
        )


def protect_from_gc(
    request: SourceRequest,
    scope: Scope,
    cluster_id: int,
    base: BaseBackup,
    stored_point: int | None = None,
) -> None:
    """Check that GC has kept the versions that the backup needs, and hold back GC if requested.

    Call this after the time range is fixed and the store snapshot is taken. `stored_point` is the
    GC safe point read from the store, which is used if the request specifies none.

    Raise UsageError if GC has passed the end timestamp, or if it has passed the start timestamp and
    there is no base backup to compare with.
    """
    if scope.has_plain_keys:
        if request.gc_hold is not None:
            request.gc_hold.release()
        return  # GC does not apply to key-value pairs without versions
    may_compare = bool(base.name)
    start_ts = scope.start_ts
    point = stored_point if request.gc_safe_point is None else request.gc_safe_point
    if point is not None:
        check_gc_safe_point(point, 0 if may_compare else start_ts, scope.end_ts)
    if request.gc_hold is not None:
        request.gc_hold.begin(cluster_id, start_ts, scope.end_ts, may_compare=may_compare)
