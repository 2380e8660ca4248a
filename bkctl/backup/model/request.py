"""Define the options of a backup, as the user specified them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.backup.dispatch.lock_retry import Timeout
from bkctl.backup.dispatch.resolve_locks import OnlineCluster
from bkctl.backup.dispatch.split_ranges import MIN_PIECE_SIZE
from bkctl.backup.model.scope import Scope
from bkctl.backup.worker.messages import DEFAULT_SST_MAX_SIZE
from bkctl.cluster.regions import RecordSource
from bkctl.errors import UsageError
from bkctl.regions.region_map import RegionMap, Skipped
from bkctl.repository.backupmeta.names import check_new_name
from bkctl.sst.write.writer import Compression
from bkctl.storage.url import StorageSpec
from bkctl.store.open_store import SourceOptions
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.table_filter import TableFilter

if TYPE_CHECKING:
    from bkctl.backup.incremental.service_safe_point import GcHold
    from bkctl.codec.cipher import Cipher

RegionMapLoader = Callable[[RecordSource], tuple[RegionMap, list[Skipped]]]


WindowReader = Callable[[SchemaReader], tuple[bytes, bytes]]
"""A function that resolves table names to a start and an exclusive end raw user key."""


class BackupRequest(Struct, frozen=True):
    """The source, destination and options of a backup; sizes are in bytes.

    `rate_limit` limits writes to the storage, in bytes per second across all workers.

    `load_regions` returns the current Region map once the store is open; `asks_pd` is true if it
    queries PD. If `name` is None, the backup is named after its end timestamp and kind. If
    `store_id` is None, the store's own ID is used. With `read_all`, an incremental backup also
    reads ranges that cannot have changed.

    `resume` resumes the incomplete backup `name`. `resume_newest` does so with that backup's
    original end timestamp; without a name, it resumes the most recently started backup of the same
    data, if any. `compared` holds further options, by name, that must match the original run.

    `start_by_clock` is true if the start was specified as a relative time, and so is approximate.

    An `incremental` backup starts where the newest backup of the same data in the storage ends. It
    becomes a full backup if there is none, or if the chain's full backup is `full_every` seconds
    old. With `gc_safe_point` (a TSO), a time range that GC has reached is rejected; `gc_hold` sets
    a service GC safe point to prevent that.

    `wait_locks` is how long to retry locked ranges. `resolve_locks` resolves transaction locks from
    the transaction status in the store, as TiKV would; `cluster` is asked to resolve the others.
    `cipher` encrypts the files.

    `wait_lock` is the number of seconds to wait for another run to release the repository lock.

    `allow_gaps` finalizes the backup even if some requested keys are not covered, because no Region
    contains them or they belong to another store.

    `others` are further stores of the same cluster. With `chooses`, Regions come from the stores'
    own metadata, and each is read from the replica with the newest Raft log. Regions without a
    quorum are rejected unless `allow_minority` is set.

    `schemas` controls whether table schemas are written for br: None means if there are any, and
    True requires them.

    `tables` limits the backup to the matching TiDB tables, their schemas and the table mysql.tidb.

    `read_window` returns the scope's key range if it is specified by table names.

    `piece_size` is the minimum size of the pieces that a range is split into for parallel workers.
    Each worker takes `batch_size` ranges at a time. The default is eight, or more if they are
    small, in which case adjacent ones are joined (`bkctl.backup.dispatch.coalesce_ranges`).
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
