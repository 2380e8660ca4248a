"""Declare the options of `bkctl backup`, and build a `BackupRequest` from them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from msgspec.structs import asdict, replace

from bkctl.codec.tso import is_relative_timestamp
from bkctl.commands.backup.executors import DaskChoice, Executors
from bkctl.commands.framework.command_line import Printed, mask_logins
from bkctl.commands.framework.declare import (
    AllowGaps,
    Jobs,
    Progress,
    ProgressMode,
    RateLimit,
    ReadAll,
    notify,
    option,
    parse_rate_limit,
    required,
)
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.overrule import OverruleLostKey
from bkctl.commands.options.reporting.hooks import Hooks
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.key_range import KeysOfKeyspace
from bkctl.commands.options.selection.raw_kv import RawOfVersion
from bkctl.commands.options.selection.table_filter import Filter, table_filter
from bkctl.commands.options.selection.time_range import TypedTime, Window, check_clock
from bkctl.commands.options.source.gc import GarbageCollection
from bkctl.commands.options.source.region_map import RegionMapFrom, StoreId
from bkctl.commands.options.source.store import (
    CompareReplicas,
    Dbs,
    More,
    SourceAccess,
    check_comparable,
    check_region_map,
)
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.output_files import GroupReadable, SstFiles
from bkctl.commands.options.stored.repository import Repository, WaitOthers
from bkctl.commands.parsing.sizes_durations import duration, share
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.backup.request import BackupRequest
    from bkctl.commands.backup.executors import RemoteStoreSet
    from bkctl.source.model.request import SourceRequest
    from bkctl.store.open_store import SourceOptions


class Parts(OptionGroup, frozen=True):
    """Per-store backups on several machines

    The options for backing up a cluster by running bkctl separately on each store's machine.
    """

    part: Annotated[
        bool,
        option(
            "--part",
            help=(
                "Back up only this machine's store, as part of a cluster backup. Run the same "
                "command on every machine: the stores agree on the name and end timestamp, and "
                "the last one publishes the backup. With an absolute --end-ts, publish it with "
                "bkctl seal."
            ),
        ),
    ] = False
    wait: Annotated[
        str | None,
        option(
            "--wait",
            metavar="SPAN",
            help=(
                "With --part, how long to wait for bkctl to run on the other stores' machines, "
                "such as 30m. bkctl needs their Raft states to decide which store backs up each "
                "Region. Default: 5m, or no waiting with an absolute --end-ts."
            ),
        ),
    ] = None

    def check(self) -> None:
        """Raise UsageError if --wait is used without --part."""
        if not self.part and self.wait is not None:
            raise UsageError("--wait requires --part; add --part, or remove --wait")


class Following(OptionGroup, frozen=True):
    """Incremental backups

    The options that choose between a full and an incremental backup, and how an incremental backup
    finds the changed keys.
    """

    incremental: Annotated[
        bool,
        option(
            "--incremental", help="Back up only the changes since the newest backup in --storage."
        ),
    ] = False
    full_every: Annotated[
        str | None,
        option(
            "--full-every",
            metavar="SPAN",
            help=(
                "With --incremental, take a full backup if the last full backup is older than "
                "this, such as 7d."
            ),
        ),
    ] = None
    read_all: ReadAll = False


class LockOptions(OptionGroup, frozen=True):
    """Transaction locks

    The options that control what a backup does with keys that uncommitted transactions have locked.
    """

    resolve_locks: Annotated[
        bool | None,
        option(
            "--resolve-locks/--no-resolve-locks",
            help=(
                "Resolve transaction locks by looking up each transaction's status in the "
                "store. With --pd, the cluster resolves abandoned transactions, and running ones "
                "commit after the end timestamp. Default: on with --pd, or if TiKV is stopped."
            ),
        ),
    ] = None
    wait_locks: Annotated[
        str | None,
        option(
            "--wait-locks",
            metavar="SPAN",
            help=(
                "How long to retry key ranges that contain transaction locks, such as 30s. "
                "Default: 10m if locks are resolved with --pd, otherwise 0s."
            ),
        ),
    ] = None


class Naming(OptionGroup, frozen=True):
    """Backup name and resuming

    The options that name a new backup, or select an interrupted backup to resume.
    """

    name: Annotated[
        str | None,
        option(
            "--name",
            metavar="NAME",
            help="Name of the new backup. Default: its time and type (full or incremental).",
        ),
    ] = None
    resume: Annotated[
        bool,
        option(
            "--resume",
            help=(
                "Resume an interrupted backup. Select the backup with --name or --end-ts; the "
                "default is the most recently started one."
            ),
        ),
    ] = False


Pd = Annotated[
    str | None,
    option(
        "--pd",
        metavar="URL",
        help=(
            "PD address, used to get the end timestamp, hold back GC and resolve transaction "
            "locks. Also used for --keyspace NAME and --region-map pd. Several comma-separated "
            "addresses are tried in order."
        ),
    ),
    Printed(mask_logins),
]
Schemas = Annotated[
    bool | None,
    option(
        "--schemas/--no-schemas",
        help=(
            "Include TiDB table schemas in the backup metadata, which br needs to restore "
            "databases and tables. Default: on if the store has TiDB tables."
        ),
    ),
]
SkipDamaged = Annotated[
    bool,
    option(
        "--skip-damaged",
        help="Back up the readable data of a corrupt store, and list the unreadable key ranges.",
    ),
]
Confirm = Annotated[
    str | None,
    option(
        "--confirm",
        metavar="SHARE",
        help=(
            "With a PD, how much of the chain to compare with TiKV's checksums, however long it "
            "takes: a percentage such as 10%, or all. none also omits the sample. Default: a "
            "sample, all changes for up to three hours, and some unchanged data."
        ),
    ),
]
BatchSize = Annotated[
    int | None,
    option(
        "--batch-size",
        metavar="N",
        min=1,
        help=(
            "Number of key ranges assigned to a worker at a time. Default: 8, or more if the "
            "ranges are small."
        ),
    ),
]


class BackupOptions(OptionGroup, frozen=True):
    """Options

    All options of `bkctl backup`.
    """

    db: Dbs = None
    more: More = None
    region_map: RegionMapFrom = None
    repository: Repository = Repository()
    naming: Naming = Naming()
    window: Window = Window()
    following: Following = Following()
    tables: Filter = None
    schemas: Schemas = None
    keys: KeysOfKeyspace = KeysOfKeyspace()
    allow_gaps: AllowGaps = False
    skip_damaged: SkipDamaged = False
    compare_replicas: CompareReplicas = False
    confirm: Confirm = None
    pd: Pd = None
    tls: TlsOptions = TlsOptions()
    collection: GarbageCollection = GarbageCollection()
    locks: LockOptions = LockOptions()
    access: SourceAccess = SourceAccess()
    store_id: StoreId = None
    raw: RawOfVersion = RawOfVersion()
    files: SstFiles = SstFiles()
    jobs: Jobs = None
    batch_size: BatchSize = None
    rate_limit: RateLimit = None
    parts: Parts = Parts()
    executors: Executors = Executors()
    wait_lock: WaitOthers = None
    encryption: Encryption = Encryption()
    overrule: OverruleLostKey = None
    hooks: Hooks = Hooks()
    group_readable: GroupReadable = False
    progress: Progress = ProgressMode.AUTO
    output: Output = Output()

    @property
    def regions_from(self) -> str:
        """The source of the Region map: the value of --region-map, or "store" by default."""
        return self.region_map or "store"

    @property
    def paths(self) -> list[str]:
        """The store paths from --db and from the positional arguments."""
        return [*(self.db or ()), *(self.more or ())]

    def dask(self) -> DaskChoice | None:
        """Return the settings for running the backup on a Dask cluster, or None for a local backup.

        Raise UsageError if an option that cannot be used with Dask, such as --db, is also set.
        """
        return self.executors.choice(self.values() | {"db": self.paths})

    def request(self, dask: RemoteStoreSet | None, jobs: int) -> BackupRequest:
        """Convert the command-line options into the `BackupRequest` for the backup to take.

        `dask` holds the settings of a backup on a Dask cluster. If it is set, the stores that it
        lists are backed up instead of those in --db. `jobs` is the number of worker processes.
        Raise UsageError if an option is invalid.

        The request must be completed by `with_final_end`.
        """
        from bkctl.backup.request import BackupRequest

        read_window = self.keys.window_reader(is_raw=self.raw.raw)
        source = self._unsettled(dask, jobs, has_table_names=read_window is not None)
        cipher = self.encryption.cipher()
        return BackupRequest(
            **asdict(self.access.proving(source)),
            storage=self.repository.spec(cipher),
            start_is_time=isinstance(self.window.start_ts, TypedTime),
            start_by_clock=is_relative_timestamp(str(self.window.start_ts)),
            name=self.naming.name,
            sst=self.files.format(),
            resume=self.naming.resume,
            resume_newest=self.naming.resume and self.window.ends_by_clock,
            incremental=self.following.incremental,
            full_every=_seconds("--full-every", self.following.full_every),
            wait_lock=self.wait_lock or 0,
            confirm_share=self._confirm_share(),
            cipher=cipher,
            asks_for_plaintext=self.encryption.crypter_method == "plaintext",
            verdict=current_verdict(),
            read_all=self.following.read_all,
            schemas=self.schemas,
            tables=table_filter(self.tables),
            rate_limit=parse_rate_limit(self.rate_limit),
            read_window=read_window,
            compared=self.compared(),
        )

    def _confirm_share(self) -> float | None:
        found = None if self.confirm is None else share("--confirm", self.confirm)
        is_sealed_later = self.parts.part and not self.window.ends_by_clock
        if found and (self.pd is None or self.raw.raw or is_sealed_later):
            notify(
                "--confirm has no effect without a PD, with --raw, or if bkctl seal publishes the "
                "backup; check the backup with bkctl verify --against instead"
            )
        return found

    def source_request(self, dask: RemoteStoreSet | None, jobs: int) -> SourceRequest:
        """Convert the options that say which stores are read, and how, into a `SourceRequest`."""
        return self.with_final_end(self._unsettled(dask, jobs, has_table_names=False), dask)

    def _unsettled(
        self, dask: RemoteStoreSet | None, jobs: int, *, has_table_names: bool
    ) -> SourceRequest:
        from bkctl.source.locks import DEFAULT_LOCK_WAIT_SECONDS, OnlineCluster, Timeout
        from bkctl.source.model.scope import Scope

        window, keys, raw, pd, tls = self.window, self.keys, self.raw, self.pd, self.tls.make()
        waits = _seconds("--wait-locks", self.locks.wait_locks)
        stores = self._stores(dask)
        first_key, last_key = (
            (b"", b"") if has_table_names else keys.window_of(pd, tls, is_raw=raw.raw)
        )
        cluster = None if pd is None else OnlineCluster(pd, tls)
        resolves_locks = self._resolves_locks(stores, dask)
        if waits is None and cluster is not None and resolves_locks:
            waits = DEFAULT_LOCK_WAIT_SECONDS
        pd_has_other_use = (
            keys.has_name
            or self.regions_from == "pd"
            or resolves_locks
            or (window.end_ts is None and not raw.raw)
        )
        scope = Scope(window.end, window.start, first_key, last_key, raw.raw, raw.family())
        return replace(
            self.access.request(stores, scope, self.store_id, self.regions_from, pd, tls),
            jobs=jobs,
            batch_size=self.batch_size,
            gc_safe_point=self.collection.safe_point(cluster, pd_has_other_use=pd_has_other_use),
            gc_hold=self.collection.hold(cluster),
            wait_locks=None
            if waits is None
            else Timeout(waits, is_chosen=bool(self.locks.wait_locks)),
            resolve_locks=resolves_locks,
            resolves_if_stopped=self.locks.resolve_locks is None
            and not (raw.raw or self.parts.part),
            cluster=cluster,
            allow_gaps=self.allow_gaps,
            compares_replicas=self.compare_replicas,
            ends_now=window.end_ts is None and cluster is None,
        )

    def with_final_end[Request: SourceRequest](
        self, request: Request, dask: RemoteStoreSet | None
    ) -> Request:
        """Return `request` with its final end timestamp.

        With --pd, this takes a TSO from PD, and makes sure that no new transaction can commit at or
        before it. Call it before the store snapshots are taken.
        """
        request = self._settle(request)
        if self.window.ends_by_clock and dask is None and request.scope.end_ts == self.window.end:
            check_clock(store.path for store in (request.source, *request.others))
        return request

    def _settle[Request: SourceRequest](self, request: Request) -> Request:
        """Return `request` with a TSO from PD at or before which no new transaction can commit.

        That TSO is also the default end timestamp. It is not needed without --pd, or for RawKV.
        """
        window, cluster = self.window, request.cluster
        if cluster is None or self.raw.raw:
            return request
        from bkctl.clients.health.outage import find_silent_stores
        from bkctl.clients.pd_http.store_states import fetch_store_states
        from bkctl.clients.settled_tso import take_settled_tso

        outage = None if self.skip_damaged else cluster.outage()
        # PD takes 20 seconds to notice each store that has just been stopped.
        if outage and not find_silent_stores(cluster.pd, cluster.tls).issuperset(
            fetch_store_states(cluster.pd, cluster.tls).started_at or ()
        ):
            notify(outage.advice)
        settled = take_settled_tso(
            cluster.pd, cluster.tls, notify, not_before=window.end_ts or 0, may_be_past=True
        )
        if settled is None:
            return replace(request, ends_now=window.end_ts is None)
        end_ts = settled.ts if window.end_ts is None else window.end
        window.check(end_ts)
        return replace(
            request,
            scope=replace(request.scope, end_ts=end_ts),
            cluster=replace(cluster, settled=settled),
        )

    def _stores(self, dask: RemoteStoreSet | None) -> list[SourceOptions]:
        stores = self.access.openings(
            required("--db", self.paths or None) if dask is None else dask.paths,
            api_version=self.raw.api_number,
            salvages=self.skip_damaged,
            store_id=self.store_id,
        )
        if len(stores) > 1 or dask:
            check_region_map(self.regions_from)
        if self.compare_replicas:
            check_comparable(stores)
        return stores

    def _resolves_locks(self, stores: list[SourceOptions], dask: RemoteStoreSet | None) -> bool:
        """Return whether the backup should resolve the locks of unfinished transactions itself.

        Unless the user chose explicitly, it does so with --pd, and in a local backup of stopped
        TiKV stores without --part, because no TiKV process will resolve their locks.
        --raw turns this default off, as does --skip-damaged if a store is running. For stores
        on other machines, it is known only after opening them whether they are stopped.
        """
        from bkctl.store.datadir.layout import any_in_use

        if self.locks.resolve_locks is not None:
            return self.locks.resolve_locks
        if self.raw.raw:
            return False
        if self.skip_damaged and not dask and any_in_use([store.path for store in stores]):
            return False
        if self.pd or dask or self.parts.part:
            return bool(self.pd)
        return not any_in_use([store.path for store in stores])


def _seconds(name: str, text: str | None) -> int | None:
    return None if text is None else duration(name, text)
