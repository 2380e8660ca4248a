"""Reopen only the stores that a retry needs, if the first snapshots show that they suffice."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from operator import attrgetter
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, SourceError, WorkerDiedError
from bkctl.raft.caught_up import accept_caught_up
from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.raft.stores import combined_store_options
from bkctl.source.plan.build_plan import may_have_schemas_in
from bkctl.source.plan.open_stores import open_request
from bkctl.source.plan.tidb_safe_point import stored_safe_point

if TYPE_CHECKING:
    from bkctl.raft.regions import ClusterRegions
    from bkctl.raft.stores import Stores
    from bkctl.regions.plan import BackupRange
    from bkctl.regions.region import Region
    from bkctl.source.dispatch.executor import Executor
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.results import RangeFailure


def stores_of(first: Stores, brange: BackupRange) -> set[int]:
    """Return the indexes of the stores whose replicas were selected for the keys of a range."""
    chosen = first.regions
    if chosen is None or not (regions := list(_regions_in(chosen, brange))):
        return set(range(len(first.sources)))
    return {chosen.numbers.get(region.id, 0) for region in regions}


def renumbered(
    failures: Sequence[RangeFailure], retried: Stores, first: Stores
) -> list[RangeFailure]:
    """Return the `failures` of a retry, with store indexes that refer to the original stores.

    The retry opened the stores `retried`, which may be a subset of the original stores, `first`.
    """
    known = {source.ident: number for number, source in enumerate(first.sources)}
    views = [known.get(source.ident, 0) for source in retried.sources]
    return [
        replace(each, backup_range=replace(each.backup_range, view=views[each.backup_range.view]))
        for each in failures
    ]


def open_for_retry(
    request: SourceRequest,
    first: Stores,
    numbers: Collection[int],
    ranges: Sequence[BackupRange],
    executor: Executor,
    is_cancelled: Callable[[], bool],
) -> Stores:
    """Take and return new store snapshots in which the failed key `ranges` can be retried.

    `numbers` are the indexes of the stores to reopen, among the original stores `first`. If it is
    empty, or those stores turn out not to suffice, all stores are reopened. Raise the same errors
    as `open_request`.
    """
    is_plain = not (isinstance(first, SalvagedStores) or request.repairs)
    if 0 < len(numbers) < len(first.sources) and is_plain:
        try:
            some = _open_some(request, first, numbers, ranges, executor, is_cancelled)
        except (CorruptionError, SourceError, WorkerDiedError):
            some = None  # Opening all stores gets around the problem, or reports it.
        if some is not None:
            return some
    return open_request(request, executor, is_cancelled)


def _open_some(
    request: SourceRequest,
    first: Stores,
    numbers: Collection[int],
    ranges: Sequence[BackupRange],
    executor: Executor,
    is_cancelled: Callable[[], bool],
) -> Stores | None:
    if first.choices is None or first.regions is None:
        return None
    earlier = [first.sources[number] for number in sorted(numbers)]
    options = combined_store_options([request.source] * len(first.sources))[0]
    with ExitStack() as stack:
        stores = stack.enter_context(executor.reopen_stores(earlier, options, is_cancelled))
        if [each.ident for each in stores.sources] != [each.ident for each in earlier]:
            return None
        stores.is_partial = True
        stores.choices = accept_caught_up(stores.choices or {}, first.choices, first.regions)
        chosen = stores.regions
        if chosen is None or not all(_is_readable(chosen, brange) for brange in ranges):
            return None
        if request.gc_hold is not None and request.gc_hold.is_set:
            request.gc_hold.confirm()
        elif stored_safe_point(stores) is None and may_have_schemas_in(first):
            return None  # Only the other stores can show whether GC has passed the timestamp.
        stack.pop_all()
    return stores


def _is_readable(chosen: ClusterRegions, brange: BackupRange) -> bool:
    key = brange.start_key
    for region in _regions_in(chosen, brange):
        if region.start_key > key or region.id in chosen.refused:
            return False
        key = region.end_key
        if not key or (brange.end_key and brange.end_key <= key):
            return True
    return False


def _regions_in(chosen: ClusterRegions, brange: BackupRange) -> Iterator[Region]:
    regions = chosen.region_map.regions
    first = bisect_right(regions, brange.start_key, key=attrgetter("start_key")) - 1
    for number in range(max(0, first), len(regions)):
        region = regions[number]
        if brange.end_key and region.start_key >= brange.end_key:
            return
        if not region.end_key or region.end_key > brange.start_key:
            yield region
