"""Define the state that is passed between the steps of reading stores."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.keys import NO_KEYS, KeySet
from bkctl.regions.spans import span_of, subtract_spans
from bkctl.source.model.base import NO_BASE, BaseBackup
from bkctl.verdict.notice import Notify

if TYPE_CHECKING:
    from bkctl.process.events import Listener
    from bkctl.raft.regions import ClusterRegions
    from bkctl.raft.stores import Stores
    from bkctl.regions.plan import BackupRange, Plan
    from bkctl.repository.backup_dir.report_replica import ReplicaNote
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.source.dispatch.executor import Executor, Workers
    from bkctl.source.model.key_coverage import Cover
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.source.results import RangeFailure
    from bkctl.source.worker.messages import StoreSnapshotRef
    from bkctl.store.format.manifest import LiveFile
    from bkctl.store.titan.manifest import BlobFileMeta


class RunContext(Struct, frozen=True):
    """The workers and callbacks that a command uses while it reads stores or a backup chain.

    - `executor`: opens the stores, and runs the scans in worker processes.
    - `listener`: receives progress events.
    - `is_cancelled`: returns true once the command should stop.
    - `notify`: receives informational messages and warnings for the user.
    - `numbers`: numbers the ranges across all retries, because an export names files after them.
    - `hosts`: the workers that read a backup chain in place of those of `executor`.
    """

    executor: Executor
    listener: Listener
    is_cancelled: Callable[[], bool]
    notify: Notify = lambda message: None
    numbers: Iterator[int] = field(default_factory=count)
    hosts: Workers | None = None

    @property
    def workers(self) -> Workers:
        """The worker pool that scans the stores or the backup chain."""
        return self.executor if self.hosts is None else self.hosts


class Reading(Struct, frozen=True, kw_only=True):
    """Open stores, with the time range and the keys that are read from them (`scope`).

    - `store_id`: the store's own ID, or the one that the user specified.
    - `start_time`: when the stores were opened, in Unix seconds.
    - `base`: the earlier backup since which the changes are read, if any.
    - `reads_all`: whether the ranges that cannot have changed are read too.
    - `knows_gc`: whether the GC safe point is known not to have passed the end timestamp.
    - `gc_safe_point`: the GC safe point at the first snapshots, if it is known.
    - `checks_start`: whether a retry fails if GC has passed the start, and there is no `base`.
    - `may_omit`: whether keys that turn out to be unreadable during the scan are omitted.
    - `keeps_files`: whether the snapshots are read at other keys after the planned ranges.
    - `ignored`: encoded keys outside the planned ranges that the command ignores in the output, so
      that small ranges can be joined across them.
    - `is_resumable`: whether the command can continue a failed scan with `--resume`.
    - `split_factor`: 0 on the first snapshots. After they have released their files, how many times
      smaller than usual the ranges are made.
    - `is_part`: whether the cluster's other stores are read on other machines (`--part`).
    - `lock_lookup_regions`: the Regions of an offline cluster in which transaction status can be
      looked up locally, if they differ from those selected among `stores`.
    - `running_quorums`: with `is_part`, the IDs of the Regions that have a quorum of running
      stores among the parts, if known.
    """

    request: SourceRequest
    scope: Scope
    stores: Stores
    store_id: int
    start_time: float
    base: BaseBackup = NO_BASE
    reads_all: bool = False
    knows_gc: bool = False
    gc_safe_point: int | None = None
    checks_start: bool = True
    may_omit: bool = False
    keeps_files: bool = False
    ignored: KeySet = NO_KEYS
    is_resumable: bool = True
    split_factor: int = 0
    is_part: bool = False
    lock_lookup_regions: ClusterRegions | None = None
    running_quorums: frozenset[int] | None = None


class StoreReads(Struct, frozen=True):
    """The data that is read from one store: a store snapshot and a list of its SST files.

    `blobs` are the Titan blob files that hold values of those SST files.
    """

    snapshot: StoreSnapshotRef
    files: list[LiveFile]
    blobs: tuple[BlobFileMeta, ...] = ()


class ReadPlan(Struct, frozen=True):
    """The final plan: the key ranges to read, and the stores to read them from.

    - `reads`: each store's snapshot and SST files, by store index.
    - `cover`: which of the requested keys the plan contains, and which it does not.
    - `refused`: planned ranges that are unsafe to read from their store, and so fail.
    - `minority`: the IDs of planned Regions without a Raft quorum.
    - `lost`: the keys that are unreadable because of corruption in the store.
    - `uncertain`: the keys that are read, but whose rows may be missing, outdated or deleted.
    - `repairs`: warnings about damage that was worked around.
    - `moved`: by store index, the keys that are read there instead of from the selected replica.
    - `current`: by store index, the keys for which the store is current and undamaged. Like
      `moved`, it is empty unless the stores were opened in salvage mode.
    - `doubtful`: all lost and uncertain keys, including those that were not requested.
    """

    plan: Plan
    reads: tuple[StoreReads, ...]
    cover: Cover
    refused: tuple[RangeFailure, ...] = ()
    replicas: tuple[ReplicaNote, ...] = ()
    notes: tuple[str, ...] = ()
    minority: tuple[int, ...] = ()
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    repairs: tuple[str, ...] = ()
    moved: tuple[KeySet, ...] = ()
    current: tuple[KeySet, ...] = ()
    doubtful: KeySet = NO_KEYS

    @property
    def is_damaged(self) -> bool:
        """Whether damage has made any requested keys unreadable, or possibly outdated."""
        return bool(self.lost or self.uncertain)

    @property
    def ranges(self) -> list[BackupRange]:
        """The key ranges to scan: all planned ranges except those that are unsafe to read."""
        refused = {span_of(failure.backup_range) for failure in self.refused}
        return list(subtract_spans(self.plan.ranges, refused) if refused else self.plan.ranges)
