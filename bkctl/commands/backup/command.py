"""`bkctl backup`: takes a full, incremental or raw backup."""

from __future__ import annotations

import time
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

import typer
from msgspec import structs

from bkctl.commands.backup.executors import dask_workers, local_workers
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.framework.declare import notify, waits_for_turn
from bkctl.commands.options.selection.time_range import Window
from bkctl.commands.options.source.region_map import naming_region_map
from bkctl.commands.options.source.store_choice import overridden_options, with_defaults
from bkctl.commands.options.source.topology import pd_of_topology
from bkctl.commands.runtime.backup_reporting import OutcomeReporter, early_failure_report
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.errors import RepositoryLockedError, UsageError

if TYPE_CHECKING:
    from bkctl.backup.request import BackupRequest
    from bkctl.commands.backup.executors import RemoteStoreSet

HELP = """\
The default (--start-ts 0) is a full backup. With a later --start-ts, bkctl takes an incremental
backup of the changes after that time, including deletes. --incremental sets --start-ts to the end
of the newest backup of the same data in --storage. It takes a full backup if none exists, or if the
last full backup is older than --full-every.

A backup is published atomically, and only if every key range succeeds and all keys are covered.
--allow-gaps publishes it anyway and lists the uncovered keys. If one of several stores is corrupt,
its keys are read from other replicas. If no replica has them, --skip-damaged backs up the data that
is still readable (docs/rescue.md).

With a PD, the backup is compared with TiKV's own checksums before it is published. Keys that differ
are scanned again. If they still differ, the next backup is a full one (docs/verify.md).

A full backup of a TiDB cluster is organized by table, so that br restore full, db and table can
read it; --no-schemas turns this off. --filter backs up selected tables only.

\b
Example:
  bkctl backup --topology prod --storage /backups --incremental --full-every 7d
  bkctl backup --db '/mnt/tikv*' --storage /backups   # an offline cluster
  bkctl backup --db /var/lib/tikv --storage /backups  # a cluster of one store
  bkctl backup --start-ts 440000000000500000 --end-ts 440000000001000000
  bkctl backup --db /var/lib/tikv --region-map none --raw --storage /backups
  bkctl backup --part --incremental --db /var/lib/tikv --storage s3://backups
  bkctl backup --executor dask://scheduler:8786 --cluster cluster.toml

\b
Exit codes: 0 backup published; 1 failure; 2 invalid option or unreadable
input, nothing was started; 3 some key ranges failed, the backup is not
published, and finished ranges are kept for --resume; 4 like 3, but all ranges
failed because of transaction locks; 5 published, but it differs from TiKV's
checksums; 6 another run is backing up this store or holds the repository lock,
nothing was started; 7 published, but some Regions had no Raft quorum
(--allow-minority); 8 published, but some keys are lost or uncertain
(--skip-damaged), this machine's clock is behind the stores' commits, a running
store has not reached --end-ts, or --start-ts continues none of the repository's
backups; 129/130/143 interrupted.
"""


def backup(ctx: typer.Context, *, options: BackupOptions) -> None:
    """Run `bkctl backup`: back up the TiKV stores that the options select, and print the result."""
    options = with_defaults(options, overridden_options(ctx))
    jobs, parts = bounded_jobs(options.jobs), options.parts
    failed = partial(
        early_failure_report,
        options.naming.name or "",
        time.time(),
        is_raw=options.raw.raw,
        start_ts=options.window.start,
        end_ts=int(options.window.end_ts or 0),
    )
    with (
        OutcomeReporter("backup", options.hooks, failed, is_raw=options.raw.raw) as watch,
        naming_region_map(options.regions_from),
    ):
        from bkctl.backup.request import check_salvage
        from bkctl.commands.backup.run import run_part
        from bkctl.repository.locking.liveness import await_turn
        from bkctl.storage.url import load_backend, open_storage

        parts.check()
        options.window.check()
        options.window.warn_of_future()
        options.window.explain_end()
        options, remote = _with_remote_stores(options)
        request = options.request(remote, jobs)
        check_salvage(request, is_part=parts.part)
        load_backend(request.storage)
        if parts.part:
            if remote is not None:
                raise UsageError(
                    "--part backs up a store on this machine and cannot be used with --executor; "
                    "remove --executor"
                )
            run_part(ctx, options, request, watch)
            return
        store = None
        while True:
            try:
                _run(options, request, remote, watch, store)
                return
            except RepositoryLockedError as e:
                is_fixed = options.window.end_ts is not None or options.output.json
                if is_fixed or not waits_for_turn(options.wait_lock):
                    raise
                watch.report, store = None, e.store
                with open_storage(request.storage) as storage:
                    await_turn(storage, e)
            # It has held neither GC nor files meanwhile, and now ends at a new time.
            options = structs.replace(options, window=Window(options.window.start_ts))
            request = options.request(remote, jobs)


def _run(
    options: BackupOptions,
    request: BackupRequest,
    remote: RemoteStoreSet | None,
    watch: OutcomeReporter,
    store: tuple[int, int] | None,
) -> None:
    """Take the backup. If an earlier attempt has found its `store`, first take that lock.

    Of several waiting backups, only the one whose turn it is then opens the stores again.
    """
    from bkctl.backup.incremental.early_hold import holding_gc
    from bkctl.backup.pipeline import store_lock
    from bkctl.commands.backup.run import run_backup
    from bkctl.storage.url import open_storage

    with ExitStack() as stack:
        if remote is None:
            workers = stack.enter_context(local_workers(request, request.jobs))
        if store is not None:
            storage = stack.enter_context(open_storage(request.storage))
            lock = stack.enter_context(store_lock(storage, store, 0, notify))
            request = structs.replace(request, turn=(store, lock))
        request = options.with_final_end(request, remote)
        stack.enter_context(holding_gc(request, watch.listener()))
        if remote is not None:
            workers = stack.enter_context(dask_workers(remote, request))
        run_backup(request, workers, options, watch)


def _with_remote_stores(options: BackupOptions) -> tuple[BackupOptions, RemoteStoreSet | None]:
    """Return the options, and the stores on other machines or None if the stores are local.

    With --topology, the returned options have the cluster's PD addresses and TLS files.
    """
    executors = options.executors
    cluster = executors.hosts.stores(
        options.access,
        options.pd,
        options.tls,
        options.jobs,
        db=options.paths,
        store_id=options.store_id,
        executor=executors.executor != "local",
        cluster=executors.cluster,
        part=options.parts.part,
    )
    if cluster is None:
        return options, options.dask()
    pd, tls = pd_of_topology(cluster, options.pd, options.tls)
    return structs.replace(options, pd=pd, tls=tls), cluster
