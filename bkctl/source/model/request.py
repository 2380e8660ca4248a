"""Define the options of a backup, as the user specified them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.cluster.regions import RecordSource
from bkctl.errors import UsageError
from bkctl.regions.region_map import RegionMap, Skipped
from bkctl.repository.backupmeta.key_set import UncoveredKeys
from bkctl.repository.backupmeta.names import check_new_name
from bkctl.source.dispatch.lock_retry import Timeout
from bkctl.source.dispatch.resolve_locks import OnlineCluster
from bkctl.source.dispatch.split_ranges import MIN_PIECE_SIZE
from bkctl.source.model.scope import Scope
from bkctl.source.worker.messages import DEFAULT_SST_MAX_SIZE
from bkctl.sst.write.writer import Compression
from bkctl.storage.url import StorageSpec
from bkctl.store.open_store import SourceOptions
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.table_filter import TableFilter

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.source.gc_hold import GcHold

RegionMapLoader = Callable[[RecordSource], tuple[RegionMap, list[Skipped]]]


WindowReader = Callable[[SchemaReader], tuple[bytes, bytes]]
"""A function that resolves table names to a start and an exclusive end raw user key."""


class BackupRequest(Struct, frozen=True):
    """The source, destination and options of a backup; sizes are in bytes.

    Source:

    - `load_regions`: returns the current Region map once the store is open.
    - `asks_pd`: whether `load_regions` queries PD.
    - `store_id`: None to use the store's own ID.
    - `others`: further stores of the same cluster.
    - `chooses`: take the Regions from the stores' own metadata, and read each from the replica
      with the newest Raft log.
    - `allow_minority`: accept Regions without a Raft quorum, which are otherwise rejected.
    - `allow_gaps`: finalize the backup even if some requested keys are missing, because no
      Region contains them or they belong to another store.
    - `tables`: limits the backup to the matching TiDB tables, their schemas and mysql.tidb.
    - `uncertain`: keys whose rows may be missing or outdated, whatever the state of the stores.
    - `repairs`: check all files first, and read damaged keys from other replicas.
    - `read_window`: returns the key range to back up, if it is specified by table names.

    Output:

    - `name`: None to name the backup after its end timestamp and kind.
    - `cipher`: encrypts the files.
    - `schemas`: whether to write table schemas for br. None writes them if there are any, and
      True requires them.
    - `rate_limit`: limits writes to the storage, in bytes per second across all workers.
    - `wait_lock`: the seconds to wait for another process to release the repository lock.

    Resuming:

    - `resume`: resume the incomplete backup `name`.
    - `resume_newest`: resume with that backup's original end timestamp. Without a name, resume
      the most recently started backup of the same data, if any.
    - `compared`: further options, by name, that must match those of the interrupted backup.

    Incremental backups and GC:

    - `incremental`: start where the newest backup of the same data in the storage ends. A full
      backup is taken if there is none, or if the chain's full backup is `full_every` seconds
      old.
    - `read_all`: also read the key ranges that cannot have changed.
    - `start_by_clock`: whether the start was specified as a relative time, and so is
      approximate.
    - `gc_safe_point`: a TSO. A time range that GC has reached is rejected.
    - `gc_hold`: sets a service GC safe point to keep GC from reaching the time range.

    Transaction locks:

    - `wait_locks`: how long to retry locked key ranges.
    - `resolve_locks`: resolve locks from the transaction status in the store, as TiKV would.
    - `cluster`: the running cluster, which is asked to resolve the other locks.

    Parallelism:

    - `piece_size`: the minimum size of the pieces into which a large key range is split.
    - `batch_size`: the number of key ranges that a worker takes at a time. The default is
      eight, or more if they are small, in which case adjacent ones are joined
      (`bkctl.source.dispatch.coalesce_ranges`).
    """

    source: SourceOptions
    load_regions: RegionMapLoader
    storage: StorageSpec
    scope: Scope
    name: str | None = None
    store_id: int | None = None
    compression: Compression = field(default_factory=Compression)
    sst_max_size: int = DEFAULT_SST_MAX_SIZE
    jobs: int = 1
    batch_size: int | None = None
    resume: bool = False
    resume_newest: bool = False
    rate_limit: int | None = None
    read_all: bool = False
    incremental: bool = False
    full_every: int | None = None
    gc_safe_point: int | None = None
    gc_hold: GcHold | None = None
    wait_locks: Timeout | None = None
    resolve_locks: bool = False
    cluster: OnlineCluster | None = None
    cipher: Cipher | None = None
    allow_gaps: bool = False
    piece_size: int = MIN_PIECE_SIZE
    others: tuple[SourceOptions, ...] = ()
    chooses: bool = False
    allow_minority: bool = False
    asks_pd: bool = False
    schemas: bool | None = None
    tables: TableFilter | None = None
    wait_lock: float = 0.0
    start_by_clock: bool = False
    read_window: WindowReader | None = None
    compared: Mapping[str, object] = {}
    uncertain: tuple[UncoveredKeys, ...] = ()
    repairs: bool = False

    def __post_init__(self) -> None:
        if self.name is not None:
            check_new_name(self.name)
        if self.incremental and self.scope.start_ts:
            raise UsageError("--incremental cannot be used with --start-ts; remove one of them")
        if self.tables is not None and (
            self.scope.is_raw or self.incremental or self.scope.start_ts
        ):
            raise UsageError(
                "--filter works only for full backups of transactional data; remove "
                "--filter, or remove --raw, --incremental and --start-ts"
            )
