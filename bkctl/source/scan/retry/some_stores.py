"""Reopen only the stores that a retry needs, if the first snapshots show that they suffice."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, SourceError, StoreReadError, WorkerDiedError
from bkctl.keys import KeySet
from bkctl.raft.caught_up import accept_caught_up
from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.raft.stores import combined_store_options
from bkctl.source.plan.build_plan import may_have_schemas_in
from bkctl.source.plan.open_stores import open_request
from bkctl.source.plan.pd_safe_point import record_safe_point
from bkctl.source.plan.proof_scope import begin_proof
from bkctl.source.plan.tidb_safe_point import stored_safe_point

if TYPE_CHECKING:
    from bkctl.raft.regions import ClusterRegions
    from bkctl.raft.stores import Stores
    from bkctl.regions.plan import BackupRange
    from bkctl.source.dispatch.executor import Executor
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.results import RangeFailure


def stores_of(first: Stores, brange: BackupRange) -> set[int]:
    """Return the indexes of the stores whose replicas were selected for the keys of a range."""
    chosen = first.regions
    bounds = brange.start_key, brange.end_key
    if chosen is None or not (regions := list(chosen.region_map.within(*bounds))):
        return set(range(len(first.sources)))
    return {chosen.numbers.get(region.id, 0) for region in regions}


def renumbered(
    failures: Sequence[RangeFailure], retried: Stores, first: Stores
) -> list[RangeFailure]:
    """Return the `failures` of a retry, with store indexes that refer to the original stores.

    The retry opened the stores `retried`, which may be a subset of the original stores, `first`.
    """
    known = {source.ident: number for number, source in enumerate(first.sources)}
    store_indexes = [known.get(source.ident, 0) for source in retried.sources]
    return [
        replace(
            each,
            backup_range=replace(
                each.backup_range, store_index=store_indexes[each.backup_range.store_index]
            ),
        )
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
    keys = KeySet.of(each.encoded_keys for each in ranges)
    is_plain = not (isinstance(first, SalvagedStores) or request.repairs)
    if 0 < len(numbers) < len(first.sources) and is_plain:
        begin_proof(request, keys)
        try:
            some = _open_some(request, first, numbers, ranges, executor, is_cancelled)
        except (CorruptionError, SourceError, StoreReadError, WorkerDiedError):
            some = None  # Opening all stores gets around the problem, or reports it.
        if some is not None:
            return some
    return open_request(request, executor, is_cancelled, only=keys)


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
        record_safe_point(request, stores)
        is_known = stores.pd_safe_point is not None or stored_safe_point(stores) is not None
        if not is_known and may_have_schemas_in(first):
            return None  # Only the other stores can show whether GC has passed the timestamp.
        stack.pop_all()
    return stores


def _is_readable(chosen: ClusterRegions, brange: BackupRange) -> bool:
    region_map, bounds = chosen.region_map, (brange.start_key, brange.end_key)
    is_refused = any(region.id in chosen.refused for region in region_map.within(*bounds))
    return not (is_refused or region_map.gaps(*bounds))
