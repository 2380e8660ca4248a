"""Define the state that is passed between the steps of one backup."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.repository.backupmeta.key_set import NO_KEYS, KeySet
from bkctl.repository.backupmeta.names import CHECKPOINT_FOLDER
from bkctl.source.model.range_progress import Span, finished_span, span_of, subtract_spans

if TYPE_CHECKING:
    from bkctl.backup.incremental.base_selection import Base
    from bkctl.cluster.regions import ClusterRegions
    from bkctl.cluster.stores import Stores
    from bkctl.process.events import Listener
    from bkctl.regions.plan import BackupRange, Plan
    from bkctl.repository.backup_dir.checkpoint import FinishedRange
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.backup_dir.report import StoreLineage
    from bkctl.repository.backup_dir.report_replica import ReplicaNote
    from bkctl.repository.backupmeta.key_set import UncoveredKeys
    from bkctl.source.dispatch.executor import Executor
    from bkctl.source.dispatch.range_failure import RangeFailure
    from bkctl.source.model.key_coverage import Cover
    from bkctl.source.model.request import BackupRequest
    from bkctl.source.model.scope import Scope
    from bkctl.source.worker.messages import StoreSnapshotRef
    from bkctl.storage.base import Storage
    from bkctl.store.format.manifest import LiveFile
    from bkctl.store.titan.manifest import BlobFileMeta


class RunContext(Struct, frozen=True):
    """The services that the steps of a backup use while it runs.

    - `executor`: opens the stores, and runs the scans in worker processes.
    - `listener`: receives progress events.
    - `is_cancelled`: returns true once the backup should stop.
    - `notify`: receives informational messages and warnings for the user.
    - `numbers`: numbers the ranges across all retries, because an export names files after them.
    """

    executor: Executor
    listener: Listener
    is_cancelled: Callable[[], bool]
    notify: Callable[[str], None] = lambda message: None
    numbers: Iterator[int] = field(default_factory=count)


class Job(Struct, frozen=True):
    """One backup that is about to run, with its stores, destination, name and time range decided.

    - `store_id`: the store's own ID, or the one that the user specified.
    - `base`: the earlier backup that an incremental backup continues from.
    - `start_time`: when the backup started, in Unix seconds.
    - `records`: the backup's subdirectory for checkpoints.
    - `home`: the Regions of an offline cluster in which transaction status can be looked up
      locally, if they differ from those selected among `stores`.
    - `resumes`: whether the incomplete backup of this name is resumed.
    - `reads_all`: whether an incremental backup also reads the ranges that cannot have
      changed.
    - `knows_gc`: whether the GC safe point is known not to have passed the end timestamp.
    - `may_omit`: whether keys that turn out to be unreadable during the run are omitted.
    - `running_quorums`: for a per-store backup, the IDs of the Regions that have a quorum of
      running stores among the parts, if known.
    - `keeps_files`: whether the snapshots are read at other keys after the planned ranges.
    - `fineness`: 0 on the first snapshots. After they have released their files, how many times
      smaller than usual the ranges are made.
    """

    request: BackupRequest
    scope: Scope
    stores: Stores
    store_id: int
    storage: Storage
    name: str
    base: Base
    start_time: float
    records: str = CHECKPOINT_FOLDER
    home: ClusterRegions | None = None
    resumes: bool = False
    reads_all: bool = False
    knows_gc: bool = False
    running_quorums: frozenset[int] | None = None
    may_omit: bool = False
    keeps_files: bool = False
    fineness: int = 0

    @property
    def is_part(self) -> bool:
        """Whether this is a per-store backup (`--part`), with the other stores
        backed up elsewhere.
        """
        return self.records != CHECKPOINT_FOLDER

    @property
    def staging_name(self) -> str:
        """The name of the staging directory; each per-store backup has its own."""
        return f"{self.name}/{self.records}" if self.is_part else self.name


class StoreReads(Struct, frozen=True):
    """The data that a backup reads from one store: a store snapshot and a list of its SST files.

    `blobs` are the Titan blob files that hold values of those SST files.
    """

    view: StoreSnapshotRef
    files: list[LiveFile]
    blobs: tuple[BlobFileMeta, ...] = ()


class ReadPlan(Struct, frozen=True):
    """The final plan of a backup: the key ranges to read, and the stores to read them from.

    - `reads`: each store's snapshot and SST files, by store index.
    - `cover`: which of the requested keys the backup will contain, and which it will not.
    - `refused`: planned ranges that are unsafe to read from their store, and so fail.
    - `minority`: the IDs of planned Regions without a Raft quorum.
    - `has_schemas`: whether the backup may contain TiDB's schemas. If so, it contains them
      all.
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
    has_schemas: bool = False
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    repairs: tuple[str, ...] = ()
    moved: tuple[KeySet, ...] = ()
    current: tuple[KeySet, ...] = ()
    doubtful: KeySet = NO_KEYS

    @property
    def ranges(self) -> list[BackupRange]:
        """The key ranges to scan: all planned ranges except those that are unsafe to read."""
        refused = {span_of(failure.backup_range) for failure in self.refused}
        return list(subtract_spans(self.plan.ranges, refused) if refused else self.plan.ranges)


class Claimed(Struct, frozen=True):
    """The backup directory reserved for a new or resumed backup, and the progress already in it.

    - `finished`: the checkpoints of key ranges that were finished before the backup was resumed.
    - `lineages`: the RocksDB state of each store, from which the next incremental backup tells what
      has been written since. It is empty if `finished` is not, because those ranges were read from
      an earlier state of the store.
    """

    backup_dir: BackupDir
    finished: list[FinishedRange]
    lineages: tuple[StoreLineage, ...] = ()

    def spans(self, has_plain_keys: bool) -> list[Span]:
        """Return the RocksDB key ranges that were already backed up before this backup was resumed.

        `has_plain_keys` is true if the store's keys are not memcomparable-encoded.
        """
        return [finished_span(record, has_plain_keys) for record in self.finished]
