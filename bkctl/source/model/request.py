"""Define which stores are read, and how, as the user specified it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.raft.regions import RegionRecordSource
from bkctl.regions.region_map import RegionMap, SkippedRegion
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.catalog.checks import OpenFinding
from bkctl.source.dispatch.split_ranges import MIN_PIECE_SIZE
from bkctl.source.gc_hold import HELD_SECONDS
from bkctl.source.locks import OnlineCluster, Timeout
from bkctl.source.model.replica_check import ReplicaCheck
from bkctl.source.model.scope import Scope
from bkctl.store.open_store import SourceOptions

if TYPE_CHECKING:
    from typing import Self

    from bkctl.keys import KeySet
    from bkctl.raft.stores import Stores
    from bkctl.source.gc_hold import GcHold
    from bkctl.store.datadir.log_cache import LogCache
    from bkctl.tidb.schema.meta_reader import SchemaReader

RegionMapLoader = Callable[[RegionRecordSource], tuple[RegionMap, list[SkippedRegion]]]
WindowReader = Callable[["SchemaReader"], tuple[bytes, bytes]]
"""A function that resolves table names to a start and an exclusive end raw user key."""


class SourceRequest(Struct, frozen=True, kw_only=True):
    """The stores to read, the time and keys to read them at (`scope`), and the means to do so.

    Stores:

    - `source`, `others`: the stores, which belong to one cluster.
    - `load_regions`: returns the current Region map once the store is open.
    - `asks_pd`: whether `load_regions` queries PD.
    - `store_id`: None to use the store's own ID.
    - `selects_replicas`: take the Regions from the stores' own metadata, and read each from the
      replica with the newest Raft log.
    - `allow_minority`: accept Regions without a Raft quorum, which are otherwise rejected.
    - `allow_gaps`: go on even if some requested keys are missing, because no Region contains
      them or they belong to another store.
    - `uncertain`: keys whose rows may be missing or outdated, whatever the state of the stores.
    - `repairs`: check all files first, and read damaged keys from other replicas.
    - `compares_replicas`: compare the replicas first, and follow the majority where they differ.
    - `outvoted`: the findings of earlier comparisons, whose keys are compared in any case.
    - `replicas`: the result of that comparison, once it is known.
    - `select_keys`: returns the keys of the selected tables, to which a proof can be limited.
    - `ends_now`: the end timestamp is merely this machine's time, and may be moved to another.

    GC:

    - `gc_safe_point`: a TSO. A time range that GC has reached is rejected.
    - `gc_hold`: sets a service GC safe point to keep GC from reaching the time range.

    Transaction locks:

    - `wait_locks`: how long to retry locked key ranges.
    - `resolve_locks`: resolve locks from the transaction status in the store, as TiKV would.
    - `resolves_if_stopped`: turn on `resolve_locks` if all stores turn out to be stopped.
    - `cluster`: the running cluster, which is asked to resolve the other locks.

    Parallelism:

    - `piece_size`: the minimum bytes of the pieces into which a large key range is split.
    - `batch_size`: the number of key ranges that a worker takes at a time. The default is
      eight, or more if they are small, in which case adjacent ones are joined
      (`bkctl.source.dispatch.coalesce_ranges`).
    """

    source: SourceOptions
    load_regions: RegionMapLoader
    scope: Scope
    others: tuple[SourceOptions, ...] = ()
    asks_pd: bool = False
    store_id: int | None = None
    selects_replicas: bool = False
    allow_minority: bool = False
    allow_gaps: bool = False
    uncertain: tuple[UncoveredKeys, ...] = ()
    repairs: bool = False
    compares_replicas: bool = False
    outvoted: tuple[OpenFinding, ...] = ()
    replicas: ReplicaCheck | None = None
    select_keys: Callable[[SchemaReader], KeySet] | None = None
    ends_now: bool = False
    gc_safe_point: int | None = None
    gc_hold: GcHold | None = None
    wait_locks: Timeout | None = None
    resolve_locks: bool = False
    resolves_if_stopped: bool = False
    cluster: OnlineCluster | None = None
    jobs: int = 1
    piece_size: int = MIN_PIECE_SIZE
    batch_size: int | None = None

    @property
    def holds_gc_afterwards(self) -> bool:
        """Whether `--gc-ttl` is meant to hold GC until the next backup."""
        return self.gc_hold is not None and self.gc_hold.seconds > HELD_SECONDS

    @property
    def skips_damaged(self) -> bool:
        """Whether the user accepts missing or outdated rows from damaged stores (--skip-damaged).

        The stores are then opened in salvage mode (`SourceOptions.salvages`), which tolerates
        corrupt files. The field `repairs` selects that mode too, but accepts no loss of keys.
        """
        return self.source.salvages

    def with_replicas(self, check: ReplicaCheck | None) -> Self:
        """Return a copy of the request that includes `check`, the result of comparing replicas.

        If any replicas differ, `repairs` is set, so that those keys are read from an intact
        replica.
        """
        if check is None:
            return self
        return replace(self, replicas=check, repairs=self.repairs or bool(check.differences))

    def with_cache(self, cache: LogCache | None) -> Self:
        """Return the request with stores whose snapshots share their work through `cache`."""
        first, *others = (replace(each, cache=cache) for each in (self.source, *self.others))
        return replace(self, source=first, others=tuple(others))

    def for_stores(self, stores: Stores) -> Self:
        """Return the request with lock resolution turned on if all `stores` are stopped.

        It is returned unchanged unless `resolves_if_stopped` is set.
        """
        if self.resolves_if_stopped and not any(each.is_live for each in stores.sources):
            return replace(self, resolve_locks=True)
        return self
