"""Plan a backup without a repository, and collect the reasons for which it would be refused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.publish.report import require_report_fits
from bkctl.errors import AccessError, CorruptionError, SourceError, StoreReadError, UsageError
from bkctl.keys import KeySet
from bkctl.regions.plan import Plan
from bkctl.source.gc_check import check_gc, stored_safe_point
from bkctl.source.interface import PlannedStores
from bkctl.source.model.context import Reading, ReadPlan
from bkctl.source.outcome import is_refused
from bkctl.source.planning_steps import CheckedPlan, Sizes, require_right_mode
from bkctl.source.stores import StoreSource

if TYPE_CHECKING:
    from bkctl.security import Tls

# A larger plan is estimated from the files' sizes alone, so that a dry run adds no load to a store.
_MOST_MEASURED_RANGES = 1000


class DryRun(Struct, frozen=True):
    """A backup's plan, the estimated bytes of each of its ranges, and what would go wrong."""

    plan: Plan
    sizes: list[int]
    problems: list[str]


def plan_dry_run(
    source: StoreSource, reading: Reading, found: CheckedPlan, pd: str | None, tls: Tls | None
) -> DryRun:
    """Plan `reading` as a backup without a base does. No service GC safe point is set."""
    read, problems = source.plan(reading, found), list[str]()
    ranges = read.plan.ranges
    try:
        problems += _refusals(reading, read, pd, tls)
        if len(ranges) <= _MOST_MEASURED_RANGES:
            with closing(PlannedStores(reading, read)) as stores:
                return DryRun(read.plan, list(map(stores.size_of, ranges)), problems)
    except (CorruptionError, SourceError, StoreReadError, AccessError) as e:
        problems.append(f"a store cannot be read completely: {e}")
    by_files = [Sizes(each.files, each.blobs) for each in read.reads]
    return DryRun(read.plan, [by_files[each.store_index].of(each) for each in ranges], problems)


def _refusals(reading: Reading, read: ReadPlan, pd: str | None, tls: Tls | None) -> Iterator[str]:
    if pd is not None and not reading.scope.has_plain_keys:
        from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point  # It loads TLS.

        try:
            point = fetch_gc_safe_point(pd, tls, advice="")
            if not reading.scope.is_raw:
                # TiDB records its next safe point minutes before PD has it. From then on, PD
                # refuses the service GC safe point of an earlier backup.
                point = max(point, stored_safe_point(reading.stores) or 0)
            reading = replace(reading, request=replace(reading.request, gc_safe_point=point))
        except UsageError as e:
            yield f"a backup would fail: {e}"
    request, scope, stores = reading.request, reading.scope, reading.stores
    if is_refused(reading, read):
        first = read.cover.uncovered[0]
        yield (
            "a backup would be refused without --allow-gaps, because keys such as "
            f"{KeySet((first.keys,))} are not covered: {first.reason}"
        )
    backup = "a backup"
    try:
        request.scope.checked_of(stores.ident.api_version, stores.path)
        require_report_fits(read)
        if scope.is_raw:
            require_right_mode(stores.sources, scope)
        check_gc(request, replace(scope, start_ts=0), stores)
        if scope.start_ts:
            backup = "unless the repository has its base backup, a backup"
            check_gc(request, scope, stores)
    except (UsageError, CorruptionError) as e:
        yield f"{backup} would be refused: {e}"
