"""`bkctl backup`: takes a full, incremental or raw backup."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.amounts import duration
from bkctl.commands.cluster_options import Tls
from bkctl.commands.encryption_options import Encryption
from bkctl.commands.executors import Executors, executor_for
from bkctl.commands.file_options import GroupReadable, SstFiles
from bkctl.commands.gc_options import GarbageCollection
from bkctl.commands.grouping import Group
from bkctl.commands.hook_options import Hooks
from bkctl.commands.jobs import bounded_jobs
from bkctl.commands.key_options import KeysOfKeyspace
from bkctl.commands.options import (
    AllowGaps,
    FromClock,
    Jobs,
    Progress,
    ProgressMode,
    RateLimit,
    ReadAll,
    bytes_a_second,
    option,
    required,
)
from bkctl.commands.output_options import Output
from bkctl.commands.raw_options import RawOfVersion
from bkctl.commands.region_options import (
    RegionMapFrom,
    StoreId,
    naming_region_map,
    region_map_loader,
)
from bkctl.commands.repository_options import Repository, WaitLock
from bkctl.commands.store_options import Dbs, More, SourceAccess
from bkctl.commands.table_options import Filter, table_filter
from bkctl.commands.watch import Watchers, watched
from bkctl.commands.window_options import Window, check_clock
from bkctl.errors import BkctlError, CancelledError, UsageError

if TYPE_CHECKING:
    from bkctl.repository.archive.report import Report

HELP = """\
With --start-ts 0, the default, it is a full one; with a later --start-ts an incremental one: what
changed after it, deletes included. --incremental finds --start-ts itself: it is where the newest
backup of this data in --storage ends; with none there, or one --full-every ago, a full backup is
taken. Where garbage collection may have taken deletes, the store is compared with that backup:
slower, and as exact; --pd with --gc-ttl 25h holds collection back from one night to the next. A
backup is published in one step, and only if every range succeeds and all keys are covered
(--allow-gaps publishes what there is, and says what is not). Of a store that is damaged,
--skip-damaged takes what can be read (docs/backups.md).

Where regions split, merged or moved since the region map was made, the backup is planned again, up
to three times: a running store is pinned anew, and the map read again (--region-map pd asks --pd).
What is contradicted then is read by the store's own records, where those prove that regions which
it led have split or merged, and fails otherwise.

Of a TiDB cluster, a full backup is laid out by table, so that br restore full, db and table take it
(--no-schemas leaves that out). --filter takes some tables only.

\b
Example:
  bkctl backup --db /var/lib/tikv --storage local:///backups
  bkctl backup --incremental --full-every 7d --end-ts -5m
  bkctl backup --db '/mnt/tikv*' --storage local:///srv/last
  bkctl backup --start-ts 440000000000500000 --end-ts 440000000001000000
  bkctl backup --db /var/lib/tikv --region-map none --raw --storage /backups
  bkctl backup --part --end-ts 2026-11-24T01:00:00Z --name night-1 --wait 30m
  bkctl backup --executor dask://scheduler:8786 --cluster cluster.toml

\b
Exit codes: 0 published; 1 failed; 2 bad option or unreadable input, nothing
was started; 3 some ranges failed, nothing is published, what is finished is
kept for --resume; 4 the same, all of them on locked keys; 6 another run backs
up this store or holds the repository's lock, nothing was started; 7 published,
but of some regions fewer than a majority of voters were at hand
(--allow-minority); 8 published, but without keys that the store has lost
(--skip-damaged); 129/130/143 interrupted.
"""


class Following(Group, frozen=True):
    """Incremental backups"""

    incremental: Annotated[
        bool,
        option("--incremental", help="Take what changed since the newest backup in --storage."),
    ] = False
    full_every: Annotated[
        str | None,
        option(
            "--full-every",
            metavar="SPAN",
            help="With --incremental: a full one once the last is that old, like 7d.",
        ),
    ] = None
    read_all: ReadAll = False


class Locks(Group, frozen=True):
    """Locks of transactions"""

    resolve_locks: Annotated[
        bool | None,
        option(
            "--resolve-locks/--no-resolve-locks",
            help="Resolve locks by how their transactions ended, where this store knows it; "
            "with --pd the cluster ends those that their clients left. Default: of stores that no "
            "process uses, without --pd.",
        ),
    ] = None
    wait_locks: Annotated[
        str | None,
        option(
            "--wait-locks", metavar="SPAN", help="Try locked ranges again for that long, like 30s."
        ),
    ] = None


class Naming(Group, frozen=True):
    """The backup"""

    name: Annotated[
        str | None,
        option("--name", metavar="NAME", help="The backup's name; default: time and kind."),
    ] = None
    resume: Annotated[
        bool,
        option(
            "--resume",
            help="Continue an unfinished backup: of that --name, or --end-ts, or the last one "
            "begun.",
        ),
    ] = False


class Parts(Group, frozen=True):
    """Parts on several machines"""

    part: Annotated[
        bool,
        option(
            "--part",
            help="Take this store's part of a backup that the machines of other stores take parts "
            "of, too; bkctl seal publishes it. All give the same --name, --end-ts and options.",
        ),
    ] = False
    wait: Annotated[
        str | None,
        option(
            "--wait",
            metavar="SPAN",
            help="With --part: wait that long, like 30m, for the parts that this one depends on.",
        ),
    ] = None

    def check(self, window: Window) -> None:
        """Raise UsageError where a part has no fixed end, or --wait no part."""
        if not self.part:
            if self.wait is not None:
                raise UsageError("--wait is for --part; add that, or leave --wait out")
            return
        if window.ends_by_clock:
            raise UsageError(
                "--part needs an --end-ts that is the same on all machines: a TSO or a time, as in "
                '--end-ts "$(date -u +%Y-%m-%dT%H:00:00Z)" for the last full hour'
            )


Pd = Annotated[
    str | None,
    option(
        "--pd",
        metavar="URL",
        help="Ask this PD for the GC safe point, for the id of --keyspace NAME, with --region-map "
        "pd for the regions, and for --resolve-locks; several, with commas, are asked in turn.",
    ),
]
Schemas = Annotated[
    bool | None,
    option(
        "--schemas/--no-schemas",
        help="Tell br what tables of TiDB there are, for br restore full, db and table; default: "
        "where there are any.",
    ),
]
SkipDamaged = Annotated[
    bool,
    option(
        "--skip-damaged",
        help="Take what can be read of a damaged store, and say which keys cannot.",
    ),
]
BatchSize = Annotated[
    int | None,
    option("--batch-size", metavar="N", min=1, help="Ranges a worker takes at a time."),
]


def backup(
    *,
    db: Dbs = None,
    more: More = None,
    region_map: RegionMapFrom = None,
    repository: Repository,
    naming: Naming,
    window: Window,
    following: Following,
    tables: Filter = None,
    schemas: Schemas = None,
    keys: KeysOfKeyspace,
    allow_gaps: AllowGaps = False,
    skip_damaged: SkipDamaged = False,
    pd: Pd = None,
    tls: Tls,
    collection: GarbageCollection,
    locks: Locks,
    access: SourceAccess,
    store_id: StoreId = None,
    raw: RawOfVersion,
    files: SstFiles,
    jobs: Jobs = None,
    batch_size: BatchSize = None,
    rate_limit: RateLimit = None,
    part: Parts,
    executors: Executors,
    wait_lock: WaitLock = None,
    encryption: Encryption,
    hooks: Hooks,
    group_readable: GroupReadable = False,
    progress: Progress = ProgressMode.AUTO,
    output: Output,
) -> None:
    """Take a backup and say what came of it."""
    count = bounded_jobs(jobs)
    watchers = Watchers("backup", hooks, is_raw=raw.raw)
    unbegun = partial(_unbegun_report, naming.name, raw.raw, window, time.time())
    with (
        watched(watchers, unbegun) as watch,
        naming_region_map(choice := region_map or "store"),
    ):
        from bkctl.backup.request import BackupRequest
        from bkctl.backup.resolve_locks import LivingCluster
        from bkctl.backup.salvage import check_salvage
        from bkctl.backup.scope import Scope
        from bkctl.backup.wait import Timeout
        from bkctl.commands.backup_run import Reporting, run_backup, run_part
        from bkctl.storage.url import load_backend
        from bkctl.store.layout import is_in_use

        part.check(window)
        db = [*(db or ()), *(more or ())]
        secured = tls.make()
        waits = _seconds("--wait-locks", locks.wait_locks)
        window.check()
        window.warn_of_future()
        dask = executors.choice(
            db=db,
            wal_dir=access.wal_dir,
            raft_dir=access.raft_dir,
            jobs=jobs,
            store_id=store_id,
        )
        first_store, *others = access.openings(
            required("--db", db or None) if dask is None else dask.paths,
            api_version=raw.api_number,
            salvages=skip_damaged,
            store_id=store_id,
        )
        is_at_rest = dask is None and not any(
            is_in_use(each.path) for each in (first_store, *others)
        )
        if window.ends_by_clock and dask is None:
            check_clock(store.path for store in (first_store, *others))
        if (others or dask) and choice != "store":
            raise UsageError(
                "the regions of several stores are those of their own records; give "
                "--region-map store"
            )
        read_window = keys.window_reader(is_raw=raw.raw)
        first_key, last_key = (
            keys.window_of(pd, secured, is_raw=raw.raw) if read_window is None else (b"", b"")
        )
        living = None if pd is None else LivingCluster(pd, secured)
        is_asked_more = keys.has_name or choice == "pd" or bool(locks.resolve_locks)
        # Of a store that nobody uses, nobody else will decide them.
        resolves = locks.resolve_locks
        if resolves is None:
            resolves = is_at_rest and not (pd or part.part or skip_damaged or raw.raw)
        request = BackupRequest(
            source=first_store,
            others=tuple(others),
            chooses=choice == "store",
            allow_minority=access.allow_minority,
            load_regions=region_map_loader(choice, store_id, pd, secured),
            asks_pd=choice == "pd",
            storage=repository.spec(),
            scope=Scope(window.end, window.start, first_key, last_key, raw.raw, raw.family()),
            start_by_clock=isinstance(window.start_ts, FromClock),
            name=naming.name,
            store_id=store_id,
            compression=files.codec(),
            sst_max_size=files.max_size(),
            jobs=count,
            batch_size=batch_size,
            resume=naming.resume,
            resume_newest=naming.resume and window.ends_by_clock,
            incremental=following.incremental,
            full_every=_seconds("--full-every", following.full_every),
            gc_safe_point=collection.safe_point(living, is_asked_more=is_asked_more),
            gc_hold=collection.hold(living),
            wait_locks=None if waits is None else Timeout(waits),
            wait_lock=wait_lock or 0,
            resolve_locks=resolves,
            cluster=living,
            cipher=encryption.cipher(),
            read_all=following.read_all,
            schemas=schemas,
            tables=table_filter(tables),
            allow_gaps=allow_gaps,
            rate_limit=bytes_a_second(rate_limit),
            read_window=read_window,
        )
        check_salvage(request, is_local=dask is None and not part.part)
        load_backend(request.storage)
        reporting = Reporting(watch, progress, jobs, output.json)
        if part.part:
            if dask is not None:
                raise UsageError(
                    "--part takes the part of a store of this machine; leave --executor out"
                )
            run_part(request, part.wait, reporting)
            return
        with executor_for(dask, request, count) as workers:
            run_backup(request, workers, reporting)


def _seconds(name: str, text: str | None) -> int | None:
    return None if text is None else duration(name, text)


def _unbegun_report(
    name: str | None, is_raw: bool, window: Window, begun: float, error: BkctlError
) -> Report:
    """The report of a run whose options were no good."""
    from bkctl.repository.archive.report import RangeError, Report

    return Report(
        name=name or "",
        status="cancelled" if isinstance(error, CancelledError) else "failed",
        mode="raw" if is_raw else "txn",
        start_ts=window.start,
        end_ts=window.end_ts or 0,
        seconds=round(time.time() - begun, 3),
        errors=(RangeError(0, b"", b"", error.kind, str(error)),),
        started_at=begun,
    )
