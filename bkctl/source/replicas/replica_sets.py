"""Find the replicas of each key range that can be compared.

Replicas that have applied a Region's Raft log up to the same index must have the same data. Any
other replica may differ from them for good reasons, so it can only confirm what one of them has.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.regions.plan import BackupRange, Plan
from bkctl.source.model.key_coverage import limited_to
from bkctl.source.plan.build_plan import plan_regions

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.raft.stores import Stores
    from bkctl.source.plan.build_plan import Regions


class ReplicaSet(Struct, frozen=True):
    """A key range, and the indexes of the stores with a replica of it.

    - `level`: the largest group of stores whose replicas are at the same applied Raft index.
    - `others`: the stores whose replicas are at another index.
    - `absent`: the stores that belong to the Region, but have no intact replica of the range.
    """

    brange: BackupRange
    level: tuple[int, ...]
    others: tuple[int, ...] = ()
    absent: tuple[int, ...] = ()

    @property
    def store_indexes(self) -> tuple[int, ...]:
        """The indexes of all stores that have a replica of the key range."""
        return tuple(sorted((*self.level, *self.others)))

    @property
    def has_all_voters(self) -> bool:
        """Whether there are as many replicas as the Region has voters with data."""
        peers = self.brange.region.peers
        return len(self.store_indexes) >= sum(
            e.role != "Learner" and not e.is_witness for e in peers
        )

    @property
    def keys(self) -> KeyRange:
        """The range as raw user keys."""
        return self.brange.raw_keys


def replica_sets(
    stores: Stores, regions: Regions, wanted: KeySet, *, is_raw: bool
) -> Iterator[ReplicaSet]:
    """Split the keys `wanted` by Region, and yield each range with the stores that replicate it.

    Replicas that are known to be damaged in a range are not counted for that range.
    """
    plan = plan_regions(replace(regions, assignment=None), (b"", b""), None, is_raw=is_raw)
    statuses = [{each.region_id: each for each in own.replica_statuses} for own in stores.sources]
    numbers = {
        source.ident.store_id: store_index for store_index, source in enumerate(stores.sources)
    }
    findings = () if regions.assignment is None else regions.assignment.stores
    damaged = [KeySet.of(e.keys for e in (*each.lost, *each.uncertain)) for each in findings]
    for brange in limited_to(plan, wanted, is_raw).ranges:
        selected = statuses[brange.store_index].get(brange.region.id)
        peers = () if selected is None else selected.peer_ids
        own = {
            store_index: statuses[store_index].get(brange.region.id)
            for store_id, _ in peers
            if (store_index := numbers.get(store_id)) is not None
        }
        for piece, unusable in _by_damage(brange, damaged):
            yield _replica_set(piece, own, unusable)


def _by_damage(
    brange: BackupRange, damaged: Sequence[KeySet]
) -> Iterator[tuple[BackupRange, frozenset[int]]]:
    """Split a key range, and yield each subrange with the indexes of the stores damaged in it.

    `damaged` has the damaged keys of each store.
    """
    whole = brange.raw_keys
    pieces: dict[frozenset[int], KeySet] = {frozenset(): KeySet((whole,))}
    for store_index, keys in enumerate(damaged):
        if own := keys.within(whole):
            hit = {
                store_indexes | {store_index}: each & own for store_indexes, each in pieces.items()
            }
            pieces = {store_indexes: each - own for store_indexes, each in pieces.items()} | hit
    if len(pieces) == 1:
        yield brange, frozenset()
        return
    for store_indexes, keys in pieces.items():
        for piece in limited_to(Plan((brange,), (), ()), keys, brange.is_raw).ranges:
            yield piece, store_indexes


def _replica_set(
    brange: BackupRange, statuses: dict[int, ReplicaStatus | None], damaged: frozenset[int]
) -> ReplicaSet:
    by_index: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
    absent = []
    for store_index, status in sorted(statuses.items()):
        if store_index in damaged or (status is not None and status.role == "witness"):
            continue
        if status is not None and status.has_data and not status.trouble and _has(status, brange):
            by_index[status.version, status.applied_to].append(store_index)
        else:
            absent.append(store_index)
    newest_first = (by_index[index] for index in sorted(by_index, reverse=True))
    level, *rest = sorted(newest_first, key=len, reverse=True) or [[]]
    others = tuple(store_index for store_indexes in rest for store_index in store_indexes)
    return ReplicaSet(brange, tuple(level), others, tuple(absent))


def _has(status: ReplicaStatus, brange: BackupRange) -> bool:
    reaches_end = not status.end_key or (bool(brange.end_key) and brange.end_key <= status.end_key)
    return status.start_key <= brange.start_key and reaches_end


def with_same_stores(sets: Sequence[ReplicaSet]) -> Iterator[list[ReplicaSet]]:
    """Yield the runs of consecutive ranges whose replicas are on the same stores."""
    return (list(run) for _, run in groupby(sets, key=lambda each: each.store_indexes))
