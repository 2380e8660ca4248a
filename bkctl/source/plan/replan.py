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

from msgspec import Struct
from msgspec.structs import replace

from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.regions.check import EPOCH_NOT_MATCH, NOT_LEADER, REGION_NOT_FOUND
from bkctl.regions.renew import Renewed, renew
from bkctl.source.plan.assignment import assign
from bkctl.source.plan.build_plan import CheckedPlan, Regions, find_refused, plan_regions

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.model.replica_check import ReplicaCheck
    from bkctl.source.model.request import RegionMapLoader, SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.source.plan.open_stores import RenewableStores

MAX_AGAIN = 3
"""The maximum number of times that a plan is rebuilt."""

_CHANGED = (EPOCH_NOT_MATCH, NOT_LEADER, REGION_NOT_FOUND)
_PAUSE_SECONDS = 1.0
_POLL_SECONDS = 0.1
_MAX_LISTED = 5


class PlanInput(Struct, frozen=True):
    """The inputs needed to turn a cluster's Regions into the key ranges of a backup.

    - `load`: loads the Region map.
    - `window`: the start and end user keys to back up.
    - `store_id`: the ID of the store to back up, or None if unknown.
    - `asks_pd`: whether `load` queries PD on each call, and so may return newer data.
    - `scope`: what is read, which determines the keys that are lost in a damaged store.
    - `skips_damaged`: whether lost and uncertain keys are accepted.
    - `replicas`: the differences between replicas, which count as damage.
    - `pause`: sleeps for a number of seconds between planning attempts.
    """

    load: RegionMapLoader
    window: tuple[bytes, bytes]
    store_id: int | None
    is_raw: bool
    asks_pd: bool = False
    is_cancelled: Callable[[], bool] = lambda: False
    pause: Callable[[float], None] = time.sleep
    scope: Scope | None = None
    skips_damaged: bool = False
    replicas: ReplicaCheck | None = None


def build_plan_input(
    request: SourceRequest,
    scope: Scope,
    store_id: int,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> PlanInput:
    """Collect the inputs for planning a backup's key ranges, such as the Region map loader.

    `scope` holds the key range to back up. `store_id` is 0 if the store's ID is unknown.
    """
    return PlanInput(
        request.load_regions,
        (scope.start_key, scope.end_key),
        store_id or None,
        scope.has_plain_keys,
        request.asks_pd,
        is_cancelled,
        scope=scope,
        skips_damaged=request.skips_damaged,
        replicas=request.replicas,
    )


def plan_and_check(opened: RenewableStores, wanted: PlanInput) -> CheckedPlan:
    """Plan a backup's key ranges, and check them against the stores' own Region metadata.

    If Regions have changed since the Region map was loaded, plan again, up to `MAX_AGAIN` times.
    Return the plan with the ranges that still fail the check. Errors from loading the Region map or
    opening the stores propagate.
    """
    found = _plan(_load_regions(opened.stores, wanted), opened.stores, wanted)
    if found.regions.region_map.origin != "pd":
        return found
    count = 0
    while count < MAX_AGAIN and _is_outdated(found) and not wanted.is_cancelled():
        if count:
            _wait(wanted)
        # Gaps are caused by the map alone, and need no new store snapshot.
        is_new = _is_contradicted(found) and opened.renew()
        regions = _load_regions(opened.stores, wanted)
        if not (is_new or wanted.asks_pd) and regions == found.regions:
            break  # another attempt would have the same result
        count += 1
        found = _plan(regions, opened.stores, wanted)
    notes = []
    if count:
        times = "once" if count == 1 else f"{count} times"
        notes.append(f"planned again {times}, as regions had changed since the region map was made")
    if _is_contradicted(found):
        found, renewal_notes = _replan_from_store_metadata(found, opened.stores, wanted)
        notes += renewal_notes
    return replace(found, notes=tuple(notes))


def _is_outdated(found: CheckedPlan) -> bool:
    return bool(found.plan.gaps) or _is_contradicted(found)


def _is_contradicted(found: CheckedPlan) -> bool:
    return any(each.kind in _CHANGED for each in found.refused)


def _load_regions(stores: Stores, wanted: PlanInput) -> Regions:
    chosen = stores.regions
    if chosen is not None:
        regions = Regions(chosen.region_map, chosen.skipped, chosen)
    else:
        region_map, skipped_regions = wanted.load(stores.first)
        regions = Regions(region_map, tuple(skipped_regions))
    if not isinstance(stores, SalvagedStores) or wanted.scope is None:
        return regions
    assignment = assign(stores, wanted.scope, wanted.is_cancelled, wanted.replicas)
    return replace(regions, assignment=assignment, skips_damaged=wanted.skips_damaged)


def _plan(regions: Regions, stores: Stores, wanted: PlanInput) -> CheckedPlan:
    plan = plan_regions(regions, wanted.window, wanted.store_id, is_raw=wanted.is_raw)
    return CheckedPlan(regions, plan, tuple(find_refused(plan, regions, stores, wanted.store_id)))


def _wait(wanted: PlanInput) -> None:
    for _ in range(round(_PAUSE_SECONDS / _POLL_SECONDS)):
        if not wanted.is_cancelled():
            wanted.pause(_POLL_SECONDS)


def _replan_from_store_metadata(
    found: CheckedPlan, stores: Stores, wanted: PlanInput
) -> tuple[CheckedPlan, tuple[str, ...]]:
    """Correct a backup plan with the store's own Region metadata, where the Region map is outdated.

    Only Regions for which that is provably safe are replaced. Return the plan and notes for the
    user.
    """
    source = stores.first
    if wanted.store_id is None or wanted.store_id != source.ident.store_id:
        return found, ()
    if not source.replica_statuses:
        return found, ()  # no Raft log was applied, so the metadata may not match the data
    renewed = renew(found.regions.region_map, source.region_records(), wanted.store_id)
    if not renewed.taken:
        return found, ()
    regions = replace(found.regions, region_map=renewed.region_map)
    return _plan(regions, stores, wanted), (_note(renewed),)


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
