"""`bkctl restore`: restores a backup chain into a cluster or a RocksDB directory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.options.source.topology import host_workers, with_tiup_certificates
from bkctl.commands.options.stored.fill import filled, locate_older
from bkctl.commands.restore.accounts import (
    BackedUpAccounts,
    advising_only_accounts,
    check_account_options,
    with_account_keys,
    without_system_tables,
)
from bkctl.commands.restore.options import RestoreOptions
from bkctl.commands.restore.other_backups import naming_other_backup, typed_options
from bkctl.commands.restore.targets import Directory, EmptyCluster, Reset, Tables, Target
from bkctl.commands.restore.ways_out import fitting_advice
from bkctl.commands.runtime.point_in_time import replayed
from bkctl.errors import UsageError
from bkctl.process.host.capacity import cores
from bkctl.process.watchdog import WATCHDOG
from bkctl.ui.terminal.shell import shell_command

if TYPE_CHECKING:
    from bkctl.commands.options.selection.key_range import KeysOfKeyspace
    from bkctl.keys import KeySet
    from bkctl.pitr.replay.backup import ReplayedBackup
    from bkctl.remote.topology.executor import RemoteCluster
    from bkctl.restore.plan import RestoreRequest
    from bkctl.security import Tls
    from bkctl.tidb.schema.meta_reader import TableInfo

_OF_ONE_STEP = (
    *("name", "at", "tables", "start_key", "end_key", "key_format", "keyspace"),
    *("resume", "dry_run", "into_nonempty"),
)

HELP = """\
Select the backup by NAME, with latest (the default), or with --at TS for the newest backup that
ends at or before TS. Add --store-id if the repository has backups of several stores. An incremental
backup is restored together with its base backups. Every file is verified first: its hash, its
blocks and its key order. --start-key and --end-key restore only a key range. --filter restores the
rows and indexes of the matching TiDB tables, by their names at the time of the backup.

With --log, a br log backup is applied to the backup, up to exactly --at TS or by default to the
log's checkpoint (docs/point-in-time.md).

With --pd on the command line, the data is ingested into a running TiKV cluster through TiKV's
import service, and is available immediately (docs/restore.md). The cluster must not contain any of
the keys, and its current timestamp must be later than the backup's. During the restore, PD does not
move the restored Regions, and the stores of an otherwise empty cluster are in import mode. If the
restore fails, the ingested data stays, and --resume continues from there, also with --tidb.
Another machine can resume it if both runs have the same --checkpoint-storage. The restored data is
compared with the backup, and the TTL of tables is turned off until you run the printed statements.

With --topology on the command line, the target cluster's hosts read the backup and load it, so the
restore is faster on more stores. --pd defaults to the topology's PD. A backup that the hosts
cannot read passes through this machine, as it does without --topology.

With --pd and --tidb, tables are added to a TiDB cluster that is in use. They get new table IDs and,
with --rename, new names (docs/restore-tables.md). A table gets its final name only when it is
complete, unless a changefeed would not follow. A log backup task gets a copy of the ingested files
where that is possible. Otherwise, and for a changefeed, the tables are written as transactions.
--partition restores single partitions into a copy, and prints the statements that put their rows
back.

With --tidb, --accounts restores users with their privileges and roles. It restores tables only with
--filter, where '*.*' then selects all but the system tables. --rename also applies to the grants.
Existing accounts stay as they are. --replace resets the selected ones, except the one that is
logged in, and root unless it is named. To finish interrupted accounts, repeat the command without
--filter.

With --to, bkctl creates a RocksDB directory that you can read with bkctl verify --against DIR, ldb
or any other RocksDB tool. TiKV cannot start on it. --to must not exist or must be empty. The
directory appears atomically when the restore is complete, and not at all if the backup is corrupt.

--update brings a previously restored directory up to date atomically, and downloads only the
missing files. A failed restore leaves its downloads in DIR.bkctl-tmp-... for the next one.

A partial backup needs --partial, and a corrupt one --skip-damaged. The lost keys and the damaged
tables are listed. --tidb rebuilds their indexes; --pd removes the index entries of lost rows, and
prints SQL for the rest. --fill-from takes the lost keys from an older backup (docs/rescue.md).

Files of a local backup are hard-linked where possible. Do not change their owner or mode in the new
directory, because the backup shares them. Only the owner can read the directory, unless you specify
--group-readable.

\b
Example:
  bkctl restore latest --storage /backups --pd 10.0.0.1:2379   # empty cluster
  bkctl restore latest --storage s3://bucket/backups --topology new   # on all hosts
  bkctl restore --storage /backups --pd 10.0.0.1:2379 --tidb 10.0.0.1:4000 \\
      --filter shop.orders --rename shop.orders=shop.orders_old   # one table
  bkctl restore latest --storage /backups --to /var/lib/restored   # directory
  bkctl restore latest --storage gcs://bucket/backups --pd 10.0.0.1:2379 --dry-run
  bkctl restore --at 2026-11-23T10:15:00Z --storage /backups --to /tmp/db --dry-run
  bkctl restore --storage gcs://bucket/backups --to /var/lib/restored --update --rate-limit 50MiB

\b
Exit codes: 0 restored or planned; 1 failure; 2 no such backup,
invalid option, or --to is not empty or was modified; 5 the backup is corrupt
or known to be wrong, or the restored data differs from it; 7 the backup was
taken without a Raft quorum; 8 the backup may be wrong or not the newest,
--tidb skipped tables that it cannot
restore, keys are missing, uncertain or older (--fill-from), damaged
tables need repair, the backup lacks TiDB's accounts, an account differs
from the backup, or a refusal was
overruled; 129/130/143 interrupted.
"""


def restore(ctx: typer.Context, *, options: RestoreOptions) -> None:
    """Run `bkctl restore`: restore a backup into a RocksDB directory, a TiKV cluster or a running
    TiDB, and print the result.
    """
    with naming_other_backup(ctx, options), fitting_advice(options):
        _restore(ctx, options)


def _restore(ctx: typer.Context, options: RestoreOptions) -> None:
    options.check()
    if options.accounts:
        check_account_options(ctx, options)
        if not options.tables:
            _restore_only_accounts(ctx, options)
            return
        options = replace(options, tables=without_system_tables(options.tables))
    options, remote = with_target_hosts(ctx, options)
    pd = options.cluster.pd
    if remote is None:
        pd = _target_pd(ctx, pd, options.directory.to)
    WATCHDOG.limits_stalls = pd is None  # TiDB and PD can keep a restore waiting for hours.
    request = options.request(ctx, pd)
    with advising_only_accounts(options, request.backup):
        _restore_keys(ctx, options, request, pd, remote)


def _restore_keys(
    ctx: typer.Context,
    options: RestoreOptions,
    request: RestoreRequest,
    pd: str | None,
    remote: RemoteCluster | None,
) -> None:
    from bkctl.keys import KeyRange

    options.keys.check_in_backup()  # report invalid options before reading the repository
    options = replace(options, keys=options.keys.resolved_in(request.backup))
    empty_indexes = frozenset[tuple[int, int]]()
    tls = options.tls.make() if pd else None
    target = _target(ctx, options, request, pd, tls)
    if options.log_backup.log_url is not None:
        target.check(request)
        check = None if isinstance(target, Directory) else partial(_check_preview, target, request)
        request, empty_indexes = ctx.with_resource(with_log(request, options, tls, check))
    if (fill_from := options.damage.fill_from) is not None:
        request = ctx.with_resource(with_older_keys(request, fill_from, options))
    request = replace(request, keys=KeyRange(*restore_window(options.keys, request)))
    if isinstance(target, Tables):
        target = replace(target, empty_indexes=empty_indexes)
    if isinstance(target, Tables) and options.accounts:
        accounts = BackedUpAccounts.read(options, request, target.server)
        # A backup that is published meanwhile must not supply the tables.
        backup = replace(request.backup, name=accounts.backups[-1], at=None)
        request = replace(request, backup=backup, accounts=accounts.request.selection.names)
        target = replace(target, then=partial(accounts.restore_after_tables, ctx))
    with nullcontext() if remote is None else host_workers(remote, request.backup.storage) as pool:
        if not isinstance(target, Directory):
            target = replace(target, into=replace(target.into, hosts=pool))
        target.run(request)


def _target(
    ctx: typer.Context,
    options: RestoreOptions,
    what: RestoreRequest,
    pd: str | None,
    tls: Tls | None,
) -> Target:
    """Return the target that the options select."""
    if pd is None:
        return Directory(options)
    command = shell_command(["restore", *typed_options(ctx, options, _OF_ONE_STEP)])
    into = replace(options.cluster.request(what, pd, tls), command=command)
    if (address := options.tidb.tidb) is not None:
        return Tables(options, into, options.tidb.server(address, cluster_has_tls=tls is not None))
    return Reset(options, into) if options.cluster.as_new else EmptyCluster(options, into)


def _restore_only_accounts(ctx: typer.Context, options: RestoreOptions) -> None:
    """Restore accounts, which needs no PD. One on the command line only helps to check a log."""
    from bkctl.clients.sql import SqlClient

    address = options.tidb.tidb
    assert address is not None
    pd = None if value_origin(ctx, "pd") else options.cluster.pd
    options, tls = replace(options, cluster=replace(options.cluster, pd=pd)), options.tls.make()
    WATCHDOG.limits_stalls = False
    request = options.request(ctx, pd or "")
    server = options.tidb.server(address, cluster_has_tls=tls is not None)
    SqlClient(server).close()  # It logs in.
    if options.log_backup.log_url is not None:
        request, _ = ctx.with_resource(with_log(request, options, tls, None, has_tables=False))
    if (fill_from := options.damage.fill_from) is not None:
        request = ctx.with_resource(with_older_keys(request, fill_from, options, has_tables=False))
    BackedUpAccounts.read(options, request, server).restore_alone(ctx)


def _check_preview(
    target: EmptyCluster | Tables | Reset, request: RestoreRequest, preview: ReplayedBackup
) -> None:
    """Run the restore's own checks of the cluster on a replay's preview, before the download."""
    from bkctl.keys import KeyRange

    # A salvage would read the entire base backup once more.
    what = replace(_of_replay(request, preview), skips_damaged=False)
    what = replace(what, keys=KeyRange(*restore_window(target.options.keys, what)))
    target.check_preview(what, preview.empty_indexes)


def _target_pd(ctx: typer.Context, pd: str | None, to: Path | None) -> str | None:
    """Return the PD address of the cluster to restore into, or None to restore into a directory.

    Only a --pd on the command line selects a cluster. An address in the configuration file or the
    environment may be that of the cluster being backed up, which must not be written to by
    accident.
    """
    if pd is None:
        return None
    if value_origin(ctx, "pd"):
        if to is None:
            raise UsageError(
                "no restore target: specify --to DIR, or the target cluster's --pd on the "
                "command line (a PD address from the configuration file or the environment is "
                "never used as a restore target)"
            )
        return None
    if to is not None and not value_origin(ctx, "to"):
        raise UsageError(
            "--to and --pd cannot be used together; restore into either a directory or a cluster"
        )
    return pd


def with_target_hosts(
    ctx: typer.Context, options: RestoreOptions
) -> tuple[RestoreOptions, RemoteCluster | None]:
    """Return (the options with PD and certificates from --topology, that cluster or None).

    As with --pd, only a --topology or --exclude-host on the command line counts. Configured values
    describe the cluster that is backed up, not the target of the restore.
    """
    hosts, fetching = options.hosts, options.fetching
    if hosts.topology is None or value_origin(ctx, "topology"):
        return options, None
    if options.directory.to is not None and not value_origin(ctx, "to"):
        raise UsageError(
            "--to and --topology cannot be used together; restore into either a directory or a "
            "cluster"
        )
    if options.cluster.as_new:
        raise UsageError(
            "--as-new compares the backup with the cluster on this machine, and cannot be used "
            "with --topology; specify the cluster with --pd"
        )
    if value_origin(ctx, "exclude_host"):
        hosts = replace(hosts, exclude_host=None)
    pd = None if value_origin(ctx, "pd") else options.cluster.pd
    remote = hosts.cluster(fetching.jobs, fetching.work_dir, pd, options.tls)
    assert remote is not None
    if (pd := pd or remote.topology.pd) is None:
        raise UsageError(f"{remote.topology.path} lists no PD; specify the cluster's --pd")
    tls = with_tiup_certificates(remote.topology, options.tls)
    options = replace(options, cluster=replace(options.cluster, pd=pd), tls=tls)
    return options, replace(remote, is_target=True)


def restore_window(keys: KeysOfKeyspace, request: RestoreRequest) -> tuple[bytes, bytes]:
    """Convert --start-key and --end-key into the start and end of the key range to restore.

    If they name a table, as in `shop.orders_r7`, its ID is looked up in the backup's schemas. With
    --keyspace, both keys get the keyspace's prefix.
    """
    if not keys.named and keys.keyspace is None:
        return keys.window()
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.repository.read.chain_salvage import salvaging
    from bkctl.storage.url import open_storage

    name, at, store_id = request.backup.name, request.backup.at, request.backup.store_id
    with open_storage(request.backup.storage) as storage:
        if not keys.named:
            chain = read_catalog(storage, may_be_brief=True).resolve(name, at, store_id=store_id)
            return keys.window_of(None, None, is_raw=chain[-1].facts.mode == "raw")
        reader = request.backup.open(storage)
        work_dir = request.fetching.work_dir
        with salvaging(reader, work_dir) if request.skips_damaged else nullcontext() as salvage:
            reader = reader if salvage is None else salvage.schema_reader()[0]
            return keys.resolve_named_range(reader.named_keys(*keys.named))


def _selector(
    request: RestoreRequest, options: RestoreOptions, *, has_tables: bool
) -> Callable[[Sequence[TableInfo]], KeySet]:
    """Return a function that finds the keys that the restore reads among a backup's tables."""
    from bkctl.pitr.replay.backup import select_keys

    select = select_keys(request.tables, options.keys.window_among)
    return with_account_keys(select if has_tables else None) if options.accounts else select


@contextmanager
def with_older_keys(
    request: RestoreRequest, fill_from: str, options: RestoreOptions, *, has_tables: bool = True
) -> Iterator[RestoreRequest]:
    """Fill the lost keys from an older backup, and yield the request that restores the result."""
    from bkctl.pitr.replay.fill import FillRequest

    wanted = FillRequest(
        request.backup,
        *locate_older(fill_from, request.backup.storage),
        _selector(request, options, has_tables=has_tables),
        request.skips_damaged,
        request.fetching.work_dir,
    )
    with filled(wanted) as result:
        backup = replace(request.backup, storage=result.storage, name=result.name, at=None)
        yield replace(request, backup=backup)


@contextmanager
def with_log(
    request: RestoreRequest,
    options: RestoreOptions,
    tls: Tls | None,
    preview: Callable[[ReplayedBackup], None] | None,
    *,
    has_tables: bool = True,
) -> Iterator[tuple[RestoreRequest, frozenset[tuple[int, int]]]]:
    """Apply the log backup (--log) to its base backup, producing a temporary backup.

    Yield (the request that restores the temporary backup, the indexes that TiDB must rebuild).
    """
    from bkctl.pitr.replay.backup import Indexes, ReplayRequest

    cluster, has_tidb = options.cluster, options.tidb.tidb is not None
    if cluster.resume and request.backup.at is None:
        raise UsageError(
            "--resume with --log requires --at, because the log's checkpoint may have advanced; "
            "specify the time that the interrupted restore used"
        )
    wanted = ReplayRequest(
        request.backup,
        _selector(request, options, has_tables=has_tables),
        Indexes.REBUILD if has_tidb else Indexes.READ,
        request.fetching.work_dir,
        jobs=min(request.fetching.jobs, cores()),
        preview=preview,
    )
    with replayed(
        options.log_backup,
        wanted,
        skips_damaged=request.skips_damaged,
        pd=cluster.pd,
        tls=tls,
        progress=options.progress.value,
    ) as replay:
        yield _of_replay(request, replay), replay.empty_indexes


def _of_replay(request: RestoreRequest, replay: ReplayedBackup) -> RestoreRequest:
    backup = replace(request.backup, storage=replay.storage, name=replay.name, at=None)
    return replace(request, backup=backup, replay_seconds=replay.seconds)
