"""Read each Region from the store that the base backup read it from, if that store is up to date.

The base backup recorded the SST files of that store only. On any other, all of the Region's keys
would have to be read to find its changes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.raft.replica_choice import Choice, ReplicaCandidate
from bkctl.raft.spread import is_identical
from bkctl.source.model.range_progress import keys_span

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.regions.plan import Plan
    from bkctl.repository.backupmeta.covered_keys import ContentDigest


def prefer_base_stores(
    plan: Plan,
    choices: dict[int, Choice],
    sources: Sequence[OpenStore],
    sums: Sequence[ContentDigest],
) -> tuple[Plan, dict[int, Choice]]:
    """Return the plan and the selected replicas, with Regions moved to the base backup's stores.

    A Region is moved only to a replica that is identical to the selected one. `sums` are the base
    backup's descriptions of its key ranges, in key order.
    """
    if len(sources) == 1:
        return plan, choices
    # Imported here because it loads NumPy, which planning a full backup does not need.
    from bkctl.mvcc.scan.changed_segments import decode_segments

    numbers = {source.ident.store_id: number for number, source in enumerate(sources)}
    statuses = [{each.region_id: each for each in source.replica_statuses} for source in sources]
    spans = [keys_span(each.keys, is_raw=False) for each in sums]
    moved: dict[int, Choice] = {}
    for brange in plan.ranges:
        place = bisect_right(spans, brange.data_start_key, key=lambda span: span[1])
        if place == len(spans) or (choice := choices.get(brange.region.id)) is None:
            continue
        number = numbers.get(decode_segments(sums[place].digest, *spans[place]).store_id)
        if number is None or number == brange.view:
            continue
        status = statuses[number].get(choice.region_id)
        if status is not None and is_identical(choice, number, status):
            moved[choice.region_id] = replace(choice, best=ReplicaCandidate(number, status))
    return _read_from(plan, moved), choices | moved


def _read_from(plan: Plan, moved: Mapping[int, Choice]) -> Plan:
    numbers = {region: each.best.number for region, each in moved.items() if each.best is not None}
    ranges = (replace(each, view=numbers.get(each.region.id, each.view)) for each in plan.ranges)
    return replace(plan, ranges=tuple(ranges))
