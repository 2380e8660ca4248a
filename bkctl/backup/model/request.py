"""What a backup is asked to be."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.backup.dispatch.lock_retry import Timeout
from bkctl.backup.dispatch.resolve_locks import LivingCluster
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
"""Gives the first raw user key and the one to stop before, by the schemas in a store."""


class BackupRequest(Struct, frozen=True):
    """What to back up, and where to, as it was asked for; sizes are in bytes.

    `rate_limit` is in bytes a second over all workers, for what goes to the storage.

    `load_regions` gives the region map once the store is open, each time as it is then; `asks_pd`
    is whether it asks PD for it. `name` None names the backup after its end timestamp and kind;
    `store_id` None is the store's own. `read_all` reads for an incremental backup what cannot have
    changed, too.

    `resume` takes up the unfinished backup `name`; `resume_newest` does so with the end that it was
    begun with, and without a name takes the one of the same data that was begun last, if any.
    `compared` are options by their names that it must have been begun with.

    `start_by_clock` is whether its beginning was given as a time ago: then it is about that time.

    An `incremental` one begins where the newest backup of the same data in the storage ends; it is
    a full backup if there is none, or the chain's is `full_every` seconds old. With
    `gc_safe_point` (a TSO) a window that garbage collection reaches into is refused, and `gc_hold`
    keeps it from getting there.

    `wait_locks` tries locked ranges again for a time. `resolve_locks` decides locks by what the
    store knows of their transactions, as TiKV would; what it does not know, `cluster` is to end.
    With `cipher` files are encrypted.

    For `wait_lock` seconds it waits for another run that holds the store's lock in the repository.

    `allow_gaps` publishes what there is though keys of the window are not covered, as no region of
    the map has them, or as they are not this store's to back up.

    `others` are more stores of the same cluster. With `chooses` the regions are those of the
    stores' own records, each read where its newest log is; regions of which fewer than a majority
    of voters are available are refused, unless `allow_minority`.

    `schemas` tells br what tables of TiDB there are: None if there are any, True insists on it.

    `tables` limits it to those of TiDB's tables, their schemas and the table mysql.tidb.

    `read_window` gives the keys of the scope, where those depend on what tables are called.

    `piece_size` is what ranges are not cut below, to be done by several workers. Each takes
    `batch_size` ranges at a time, by default eight, or more small ones, of which neighbours are
    joined (`bkctl.backup.dispatch.coalesce_ranges`).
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
    cluster: LivingCluster | None = None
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
            raise UsageError("--incremental cannot go with --start-ts; leave one of them out")
        if self.tables is not None and (
            self.scope.is_raw or self.incremental or self.scope.start_ts
        ):
            raise UsageError("--filter goes with full backups of transactional data only")
