"""What the steps of one backup hand on to each other."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.backup.model.range_progress import Span, finished_span, span_of
from bkctl.repository.backupmeta.names import CHECKPOINT_FOLDER

if TYPE_CHECKING:
    from bkctl.backup.dispatch.executor import Executor
    from bkctl.backup.dispatch.range_failure import RangeFailure
    from bkctl.backup.incremental.base_selection import Base
    from bkctl.backup.model.key_coverage import Cover
    from bkctl.backup.model.request import BackupRequest
    from bkctl.backup.model.scope import Scope
    from bkctl.backup.worker.messages import StoreSnapshotRef
    from bkctl.cluster.regions import ClusterRegions
    from bkctl.cluster.stores import Stores
    from bkctl.process.events import Listener
    from bkctl.regions.plan import BackupRange, Plan
    from bkctl.repository.backup_dir.checkpoint import FinishedRange
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.backup_dir.report import StoreLineage
    from bkctl.repository.backup_dir.report_replica import ReplicaNote
    from bkctl.repository.backupmeta.key_set import UncoveredKeys
    from bkctl.storage.base import Storage
    from bkctl.store.format.manifest import LiveFile
    from bkctl.store.titan.manifest import BlobFileMeta


class RunContext(Struct, frozen=True):
    """Who does the work, whom it is told, and who may call it off.

    `notify` is told what the user should know and nothing depends on.
    """

    executor: Executor
    listener: Listener
    is_cancelled: Callable[[], bool]
    notify: Callable[[str], None] = lambda message: None


class Job(Struct, frozen=True):
    """A backup whose `scope` and name are fixed; `begun` is in unix seconds.

    With `resumes` the unfinished backup of that name is taken up. With `reads_all` an incremental
    one also reads what cannot have changed.

    With `knows_gc` it is known that garbage collection has not passed the end.

    `store_id` is the store's own, or the one asked for; `base` is what it builds on. `records` is
    the folder of the backup's that finished ranges are recorded in. `home` are the regions of a
    dead cluster that can be looked up here, if others than those chosen among `stores`.
    """

    request: BackupRequest
    scope: Scope
    stores: Stores
    store_id: int
    storage: Storage
    name: str
    base: Base
    begun: float
    records: str = CHECKPOINT_FOLDER
    home: ClusterRegions | None = None
    resumes: bool = False
    reads_all: bool = False
    knows_gc: bool = False

    @property
    def is_part(self) -> bool:
        """Whether other stores' parts of the backup are taken elsewhere."""
        return self.records != CHECKPOINT_FOLDER

    @property
    def staging_name(self) -> str:
        """Whose staging folder is used: the parts of a backup have one each."""
        return f"{self.name}/{self.records}" if self.is_part else self.name


class StoreReads(Struct, frozen=True):
    """What is read of one store: the view to open, and the SST files of it that are read.

    `blobs` are the files of values beside those.
    """

    view: StoreSnapshotRef
    files: list[LiveFile]
    blobs: tuple[BlobFileMeta, ...] = ()


class ReadPlan(Struct, frozen=True):
    """The ranges to read, and the stores that they are read from, by number.

    `cover` is what that covers of the request, `refused` are ranges of the plan that the store is
    not to be read for, `minority` the regions of the plan of which fewer than a majority of voters
    are available. With `has_schemas` it may hold TiDB's schemas, and all of them. `lost` are keys
    that damage of the store cost.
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

    @property
    def ranges(self) -> list[BackupRange]:
        """The ranges to read."""
        refused = {span_of(failure.backup_range) for failure in self.refused}
        return [brange for brange in self.plan.ranges if span_of(brange) not in refused]


class Claimed(Struct, frozen=True):
    """The backup's name, taken for this run, and what earlier runs finished under it.

    `lineages` are those of the stores that all of it is read from, empty where there were earlier
    runs: nothing tells what has come in since those.
    """

    backup_dir: BackupDir
    finished: list[FinishedRange]
    lineages: tuple[StoreLineage, ...] = ()

    def spans(self, has_plain_keys: bool) -> list[Span]:
        """The data keys of what is finished."""
        return [finished_span(record, has_plain_keys) for record in self.finished]
