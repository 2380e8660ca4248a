"""Plan a backup again if Regions have changed since the Region map was loaded.

A running cluster splits, merges and moves Regions while the map is being fetched. If the stores'
Region metadata contradicts the map, running stores are snapshotted again and the map is reloaded,
up to three times. Ranges that are still contradicted are read according to the store's own metadata
if that is provably safe (`regions.renew`), and are otherwise reported as errors.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.regions.check import EPOCH_NOT_MATCH, NOT_LEADER, REGION_NOT_FOUND
from bkctl.regions.renew import Renewed, renew
from bkctl.source.locks import Timeout, pause_for
from bkctl.source.plan.assignment import assign
from bkctl.source.plan.build_plan import CheckedPlan, Regions, find_refused, plan_regions

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.source.plan.open_stores import RenewableStores

MAX_AGAIN = 3
"""The maximum number of times that a plan is rebuilt."""

_CHANGED = (EPOCH_NOT_MATCH, NOT_LEADER, REGION_NOT_FOUND)
_PAUSE_SECONDS = 1.0
_MAX_LISTED = 5


def plan_and_check(
    opened: RenewableStores,
    request: SourceRequest,
    scope: Scope,
    store_id: int,
    is_cancelled: Callable[[], bool],
) -> CheckedPlan:
    """Plan a backup's key ranges, and check them against the stores' own Region metadata.

    If Regions have changed since the Region map was loaded, plan again, up to `MAX_AGAIN` times.
    Return the plan with the ranges that still fail the check. Errors from loading the Region map or
    opening the stores propagate. `store_id` is the store to back up, or 0 if its ID is unknown.
    """
    regions = _load_regions(opened.stores, request, scope, is_cancelled)
    found = _plan(regions, opened.stores, scope, store_id)
    if found.regions.region_map.origin != "pd":
        return found
    count = 0
    while count < MAX_AGAIN and _is_outdated(found) and not is_cancelled():
        if count:
            pause_for(_PAUSE_SECONDS, Timeout(0, pause=time.sleep), is_cancelled)
        # Gaps are caused by the map alone, and need no new store snapshot.
        is_new = _is_contradicted(found) and opened.renew()
        regions = _load_regions(opened.stores, request, scope, is_cancelled)
        if not (is_new or request.asks_pd) and regions == found.regions:
            break  # another attempt would have the same result
        count += 1
        found = _plan(regions, opened.stores, scope, store_id)
    notes = []
    if count:
        times = "once" if count == 1 else f"{count} times"
        notes.append(f"planned again {times}, as regions had changed since the region map was made")
    if _is_contradicted(found):
        found, renewal_notes = _replan_from_store_metadata(found, opened.stores, scope, store_id)
        notes += renewal_notes
    return replace(found, notes=tuple(notes))


def _is_outdated(found: CheckedPlan) -> bool:
    return bool(found.plan.gaps) or _is_contradicted(found)


def _is_contradicted(found: CheckedPlan) -> bool:
    return any(each.kind in _CHANGED for each in found.refused)


def _load_regions(
    stores: Stores, request: SourceRequest, scope: Scope, is_cancelled: Callable[[], bool]
) -> Regions:
    chosen = stores.regions
    if chosen is not None:
        regions = Regions(chosen.region_map, chosen.skipped, chosen)
    else:
        region_map, skipped_regions = request.load_regions(stores.first)
        regions = Regions(region_map, tuple(skipped_regions))
    if not isinstance(stores, SalvagedStores):
        return regions
    assignment = assign(stores, scope, is_cancelled, request.replicas)
    return replace(regions, assignment=assignment, skips_damaged=request.skips_damaged)


def _plan(regions: Regions, stores: Stores, scope: Scope, store_id: int) -> CheckedPlan:
    window, own_id = (scope.start_key, scope.end_key), store_id or None
    plan = plan_regions(regions, window, own_id, is_raw=scope.has_plain_keys)
    return CheckedPlan(regions, plan, tuple(find_refused(plan, regions, stores, own_id)))


def _replan_from_store_metadata(
    found: CheckedPlan, stores: Stores, scope: Scope, store_id: int
) -> tuple[CheckedPlan, tuple[str, ...]]:
    """Correct a backup plan with the store's own Region metadata, where the Region map is outdated.

    Only Regions for which that is provably safe are replaced. Return the plan and notes for the
    user.
    """
    source = stores.first
    if not store_id or store_id != source.ident.store_id:
        return found, ()
    if not source.replica_statuses:
        return found, ()  # no Raft log was applied, so the metadata may not match the data
    renewed = renew(found.regions.region_map, source.region_records(), store_id)
    if not renewed.taken:
        return found, ()
    regions = replace(found.regions, region_map=renewed.region_map)
    return _plan(regions, stores, scope, store_id), (_note(renewed),)


def _note(renewed: Renewed) -> str:
    old = _listed([region.id for region in renewed.replaced])
    new = _listed([region.id for region in renewed.taken])
    return (
        f"regions {old} have split or merged since the region map was loaded; they are read "
        f"according to the store's own metadata (regions {new}), and keep their previous leader"
    )


def _listed(region_ids: list[int]) -> str:
    text = ", ".join(map(str, sorted(region_ids)[:_MAX_LISTED]))
    more = len(region_ids) - _MAX_LISTED
    return f"{text} and {more:,} more" if more > 0 else text
