"""`bkctl restore`: restores a backup chain into a cluster or a RocksDB directory."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import (
    AllowGaps,
    DryRun,
    Progress,
    ProgressMode,
    WorkDir,
    notify,
    option,
    parse_rate_limit,
    required,
)
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.key_range import KeysOfKeyspace
from bkctl.commands.options.log_backup import LogOptions
from bkctl.commands.options.output import Output
from bkctl.commands.options.output_files import GroupReadable
from bkctl.commands.options.table_filter import Filter, table_filter
from bkctl.commands.options.tls import TlsOptions
from bkctl.commands.query.get import BackupChoice
from bkctl.commands.restore.overwrite import put_back
from bkctl.commands.restore.source import restore_window, with_log
from bkctl.commands.restore.to_cluster import IntoCluster, into_cluster, record_restore_result
from bkctl.commands.restore.to_tidb import IntoTidb, into_tidb
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.table_names import load_table_names, tables_by_key
from bkctl.errors import UsageError
from bkctl.process import interrupts
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration, format_size
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.maintain.check.file import Finding
    from bkctl.restore.directory.run import RestoreResult
    from bkctl.restore.plan import RestorePlan, RestoreRequest
    from bkctl.ui.terminal.output import Page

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
the keys, and its current timestamp must be later than the backup's. During the restore, stores are
in import mode and PD's schedulers are paused; both are reverted however the restore ends. If the
restore fails, the ingested data stays, and --resume continues from there.

With --pd and --tidb, tables are added to a TiDB cluster that is in use. They get new table IDs and,
with --rename, new names (docs/undo.md). A table gets its final name only when it is complete.

With --to, bkctl creates a RocksDB directory that you can read with bkctl verify --against DIR, ldb
or any other RocksDB tool. TiKV cannot start on it. --to must not exist or must be empty. The
directory appears atomically when the restore is complete, and not at all if the backup is corrupt.
With --skip-damaged, it is created from the data that survives, and the lost keys are listed.

If a restore into a directory fails or is killed, the downloaded files stay in DIR.bkctl-tmp-...,
and the next restore to DIR reuses them. Remove that directory if you will not retry. --update
brings a previously restored directory up to date atomically, and downloads only the missing files.
It refuses a directory that has been written to.

Files of a local backup are hard-linked where possible. Do not change their owner or mode in the new
directory, because the backup shares them. Only the owner can read the directory, unless you specify
--group-readable.

\b
Example:
  bkctl restore latest --storage /backups --pd 10.0.0.1:2379   # empty cluster
  bkctl restore --storage /backups --pd 10.0.0.1:2379 --tidb 10.0.0.1:4000 \\
      --filter shop.orders --rename shop.orders=shop.orders_old   # one table
  bkctl restore latest --storage /backups --to /var/lib/restored   # directory
  bkctl restore latest --storage gcs://bucket/backups --pd 10.0.0.1:2379 --verify
  bkctl restore --at 2026-11-23T10:15:00Z --storage /backups --to /tmp/db --dry-run
  bkctl restore --storage gcs://bucket/backups --to /var/lib/restored --update --rate-limit 50MiB

\b
Exit codes: 0 restored, or dry run completed; 1 failure; 2 no such backup,
invalid option, or --to is not empty or was modified; 5 the backup is corrupt,
or --verify found different data; 8 --tidb skipped tables that it cannot
restore, or keys are lost (--skip-damaged); 129/130/143 interrupted.
"""
_MAX_SHOWN = 50


Backup = Annotated[
    str | None,
    typer.Argument(metavar="[NAME]", help="Name of the backup to restore (default: latest)."),
]
Name = Annotated[
    str | None,
    option(
        "--name",
        metavar="NAME",
        help="Name of the backup to restore, as an alternative to the NAME argument.",
    ),
]
Partial = Annotated[
    bool,
    option(
        "--partial",
        help=(
            "Allow restoring a partial backup, which was taken from a corrupt store with "
            "--skip-damaged and is missing the unreadable keys."
        ),
    ),
]


class Directory(OptionGroup, frozen=True):
    """Restore into a directory

    The options for restoring a backup into a standalone RocksDB directory.
    """

    to: Annotated[
        Path | None,
        option("--to", metavar="DIR", help="RocksDB directory to create from the backup."),
    ] = None
    update: Annotated[
        bool,
        option(
            "--update",
            help="Update a previously restored --to directory, downloading only missing files.",
        ),
    ] = False
    skip_damaged: Annotated[
        bool,
        option(
            "--skip-damaged",
            help="Restore what survives in a corrupt backup into --to, and list the lost keys.",
        ),
    ] = False


class Fetching(OptionGroup, frozen=True):
    """Downloading backup files

    The options that control how a restore downloads and verifies the backup's files.
    """

    no_verify: Annotated[
        bool, option("--no-verify", help="Do not verify backup files before restoring them.")
    ] = False
    jobs: Annotated[
        int | None,
        option(
            "--jobs",
            metavar="N",
            min=1,
            help=(
                "Number of files to download and verify in parallel. Default: 4. A value "
                "above 4 per CPU core is lowered to that limit."
            ),
        ),
    ] = None
    rate_limit: Annotated[
        str | None,
        option(
            "--rate-limit",
            metavar="SIZE",
            help=("Maximum bytes per second read from storage, such as 50MiB. Default: unlimited."),
        ),
    ] = None
    work_dir: WorkDir = None


def restore(
    *,
    ctx: typer.Context,
    backup: Backup = None,
    name: Name = None,
    backups: BackupChoice,
    log_backup: LogOptions,
    directory: Directory,
    cluster: IntoCluster,
    tidb: IntoTidb,
    tls: TlsOptions,
    tables: Filter = None,
    keys: KeysOfKeyspace,
    allow_gaps: AllowGaps = False,
    partial: Partial = False,
    dry_run: DryRun = False,
    fetching: Fetching,
    encryption: Encryption,
    group_readable: GroupReadable = False,
    progress: Progress = ProgressMode.AUTO,
    output: Output,
) -> None:
    """Run `bkctl restore`: restore a backup into a RocksDB directory, a TiKV cluster or a running
    TiDB, and print the result.
    """
    from bkctl.restore.plan import DEFAULT_JOBS, RestoreRequest

    has_log = log_backup.log_url is not None
    choices = (backup, name, None if has_log else backups.at)
    if sum(choice is not None for choice in choices) > 1:
        raise UsageError("NAME, --name and --at cannot be used together; specify only one")
    if directory.update and tables:
        raise UsageError(
            "--update and --filter cannot be used together, because a table's keys can "
            "change between backups. Restore into a new directory instead"
        )
    if tidb.rename and tidb.tidb is None:
        raise UsageError("--rename applies only to tables restored through TiDB; specify --tidb")
    pd = _target_pd(ctx, cluster.pd, directory.to)
    skips_damaged = directory.skip_damaged and pd is None and not directory.update
    if directory.skip_damaged and not skips_damaged and not value_origin(ctx, "skip_damaged"):
        raise UsageError(
            "--skip-damaged applies only to a restore into a new directory, so it cannot be used "
            "with --pd or --update. To load the surviving rows into a cluster, use bkctl export "
            "--skip-damaged"
        )
    cipher = encryption.cipher()
    request = RestoreRequest(
        storage=backups.spec(cipher),
        target=Path() if pd is not None else required("--to", directory.to),
        name=backup or name,
        at=backups.at,
        verify=not fetching.no_verify,
        jobs=bounded_jobs(fetching.jobs, DEFAULT_JOBS),
        cipher=cipher,
        allow_gaps=allow_gaps,
        partial=partial,
        tables=table_filter(tables),
        update=directory.update,
        rate_limit=parse_rate_limit(fetching.rate_limit),
        store_id=backups.store_id,
        skips_damaged=skips_damaged,
        work_dir=fetching.work_dir,
    )
    _check_target_options(cluster, tidb, pd)
    keys.check_in_backup()  # report invalid options before reading the repository
    empty_indexes = frozenset[tuple[int, int]]()
    if has_log:
        replaying = with_log(
            request,
            log_backup,
            keys,
            cluster,
            has_tidb=tidb.tidb is not None,
            tls=tls.make() if pd else None,
        )
        request, empty_indexes = ctx.with_resource(replaying)
    first, last = restore_window(keys, request)
    request = replace(request, start_key=first, end_key=last)
    if pd is not None:
        into = cluster.request(request, pd, tls.make(), fetching.work_dir)
        if tidb.tidb is not None:
            code = into_tidb(
                into, tidb.tidb, tidb, output.json, dry_run=dry_run, empty_indexes=empty_indexes
            )
        elif cluster.as_new:
            code = put_back(into, progress, output.json, dry_run=dry_run)
        else:
            code = into_cluster(into, progress, output.json, dry_run=dry_run)
        raise typer.Exit(code)
    if dry_run:
        findings, is_partial = _plan(request, output.json), False
    else:
        result = _restore(request, progress, output.json)
        findings, is_partial = result.findings, bool(result.plan.lost)
    if findings:
        _advise(request, findings)
        raise typer.Exit(5)
    if is_partial:
        raise typer.Exit(8)


def _check_target_options(cluster: IntoCluster, tidb: IntoTidb, pd: str | None) -> None:
    """Raise UsageError for options that do not fit the target of the restore."""
    if pd is not None:
        if tidb.tidb is not None and cluster.as_new:
            raise UsageError(
                "--tidb and --as-new cannot be used together. Use --tidb to create new "
                "tables, or --as-new to overwrite existing keys"
            )
        return
    for option_name, is_given in (
        ("--into-nonempty", cluster.into_nonempty),
        ("--as-new", cluster.as_new),
        ("--tidb", tidb.tidb),
        ("--verify", cluster.verify),
        ("--disable-ttl", cluster.disable_ttl),
    ):
        if is_given:
            raise UsageError(
                f"{option_name} applies only to a restore into a running cluster; specify "
                f"--pd instead of --to, or remove {option_name}"
            )


def _advise(request: RestoreRequest, findings: tuple[Finding, ...]) -> None:
    """Name `--skip-damaged` if it would get past the corruption that stopped the restore."""
    from bkctl.repository.read.lost_keys import SKIP_DAMAGED_ADVICE
    from bkctl.restore.plan import is_in_metadata

    if not (request.skips_damaged or any(map(is_in_metadata, findings))):
        first = "restore into a new directory without --update, and " if request.update else ""
        log.info("notice", f"the backup is corrupt; {first}{SKIP_DAMAGED_ADVICE}")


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


def _plan(request: RestoreRequest, as_json: bool) -> tuple[Finding, ...]:
    from bkctl.restore.directory.run import plan_restore

    plan = plan_restore(request)
    _warn(request, plan)
    if as_json:
        status = "damaged" if plan.findings else "planned"
        print_json(_document(request.target, plan, plan.findings, status))
    else:
        page = Page.of_stdout()
        would = "would be updated" if request.update else "would be created"
        would = "is up to date" if plan.is_held else would
        page.line(f"{page.bold(str(request.target))}: {would} (dry run)")
        _print_plan(page, plan)
        _print_findings(page, plan.findings)
    return plan.findings


def _restore(request: RestoreRequest, progress: ProgressMode, as_json: bool) -> RestoreResult:
    from bkctl.restore.directory.run import restore as restore_backup
    from bkctl.ui.progress.transfer import TransferLine

    line = TransferLine(progress.value)
    try:
        result = restore_backup(request, line.show, notify)
        interrupts.settle()
    finally:
        line.close()
    _warn(request, result.plan)
    status = "damaged" if result.findings else "partial" if result.plan.lost else "ok"
    document = _document(result.target, result.plan, result.findings, status)
    document["how"] = {how.value: count for how, count in result.counts}
    document["seconds"] = result.seconds
    record_restore_result(document, result.plan, result.findings)
    if as_json:
        print_json(document)
    else:
        _print_result(Page.of_stdout(), result)
    return result


def _warn(request: RestoreRequest, plan: RestorePlan) -> None:
    from bkctl.repository.backupmeta.key_set import KeySet

    warn_of_skipped(plan.damaged_newer, plan.warnings)
    for message in plan.damage:
        log.warning("note", message)
    if plan.holes or plan.uncovered or plan.limited_to or plan.lost:
        load_table_names(request.storage, plan.chain[-1].name, request.cipher)
    for hole in plan.holes:
        log.warning("gaps", f"some keys are not restored: {hole}")
    if plan.uncovered:
        message = (
            f"the backup never covered keys {plan.uncovered}, so they are not restored; "
            "use another backup for them"
        )
        log.warning("gaps", message, gaps=len(plan.uncovered.ranges))
    if plan.chain[-1].facts.is_lacking and not (plan.holes or plan.uncovered):
        message = (
            f"backup {plan.chain[-1].name} may be missing writes that the cluster acknowledged; "
            "use another backup if you have one"
        )
        log.warning("incomplete", message, name=plan.chain[-1].name)
    if plan.limited_to is not None:
        keys = KeySet((plan.limited_to,))
        log.warning(
            "limited",
            (
                f"backup {plan.chain[-1].name} is limited to keys {keys}, so no other keys are "
                "restored; restore them from another backup if you need them"
            ),
        )


def _document(
    target: Path, plan: RestorePlan, findings: tuple[Finding, ...], status: str
) -> dict[str, object]:
    tables = tables_by_key()
    lost = [
        {
            "start_key": each.keys.start_key.hex().upper(),
            "end_key": each.keys.end_key.hex().upper(),
            "tables": tables.of(each.keys),
            "reason": each.reason,
        }
        for each in plan.lost
    ]
    return {
        **({"lost": lost} if lost else {}),
        "to": str(target),
        "status": status,
        "backups": [backup.name for backup in plan.chain],
        "mode": plan.chain[-1].facts.mode,
        "end_ts": plan.end_ts,
        "holes": [str(hole) for hole in plan.holes],
        "uncovered": [
            {"start_key": keys.start_key.hex().upper(), "end_key": keys.end_key.hex().upper()}
            for keys in plan.uncovered.ranges
        ],
        "limited_to": plan.limited_to
        and {
            "start_key": plan.limited_to.start_key.hex().upper(),
            "end_key": plan.limited_to.end_key.hex().upper(),
        },
        "files": len(plan.files),
        "files_in_part": plan.partial,
        "files_left_out": plan.left_out,
        "size": plan.size,
        "damages": [
            {"file": finding.file, "offset": finding.offset, "what": finding.what}
            for finding in findings
        ],
    }


def _print_result(page: Page, result: RestoreResult) -> None:
    if result.findings:
        page.line(f"{page.bold(str(result.target))}: not created, because the backup is corrupt")
        _print_findings(page, result.findings)
        return
    done = f"restored in {format_duration(result.seconds)}"
    page.line(f"{page.bold(str(result.target))}: {'up to date' if result.plan.is_held else done}")
    _print_plan(page, result.plan)
    methods = ", ".join(
        f"{format_count(count)} {how.value}" for how, count in result.counts if count
    )
    if methods:
        page.line(f"  how     {methods}")
    page.line("  use     read this directory with any RocksDB tool; TiKV cannot start on it")


def _print_plan(page: Page, plan: RestorePlan) -> None:
    page.line(f"  from    {' → '.join(backup.name for backup in plan.chain)}")
    if plan.end_ts:
        page.line(f"  as of   {plan.end_ts} ({format_ts(plan.end_ts)})")
    parts = [f"{format_count(len(plan.files))}, {format_size(plan.size)}"]
    if plan.partial:
        parts.append(f"{format_count(plan.partial)} of them partially used")
    if plan.left_out:
        parts.append(f"{format_count(plan.left_out)} skipped")
    page.line(f"  files   {', '.join(parts)}")
    tables = tables_by_key()
    for each in plan.lost[:_MAX_SHOWN]:
        page.line(f"  lost    {tables.describe(each)}")
    if len(plan.lost) > _MAX_SHOWN:
        page.line(f"  lost    {len(plan.lost) - _MAX_SHOWN:,} more key ranges (see --json)")


def _print_findings(page: Page, findings: tuple[Finding, ...]) -> None:
    for finding in findings[:_MAX_SHOWN]:
        page.line(f"  {finding}")
    if len(findings) > _MAX_SHOWN:
        page.line(f"  and {len(findings) - _MAX_SHOWN:,} more (see --json)")
