"""`bkctl restore`: makes a RocksDB directory from a backup and all it builds on."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import (
    AllowGaps,
    DryRun,
    Progress,
    ProgressMode,
    WorkDir,
    bytes_a_second,
    notify,
    option,
    required,
)
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.key_range import KeysOfKeyspace
from bkctl.commands.options.output import Output
from bkctl.commands.options.output_files import GroupReadable
from bkctl.commands.options.table_filter import Filter, table_filter
from bkctl.commands.options.tls import TlsOptions
from bkctl.commands.query.get import BackupChoice
from bkctl.commands.restore.overwrite import put_back
from bkctl.commands.restore.to_cluster import IntoCluster, into_cluster, tell_restore
from bkctl.commands.restore.to_tidb import IntoTidb, into_tidb
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.table_names import know_tables
from bkctl.errors import UsageError
from bkctl.process import interrupts
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration, format_size
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.maintain.check.file import Finding
    from bkctl.restore.directory.run import RestoreResult
    from bkctl.restore.plan import RestorePlan, RestoreRequest
    from bkctl.ui.terminal.output import Page

HELP = """\
The directory is there to read keys from: with bkctl (verify --against DIR), ldb or any other
RocksDB tool. It is no data directory that TiKV starts on.

Which one: its name, latest (the default), or --at TS for the newest that ends there or before;
where the repository has those of several stores, with --store-id. An incremental backup brings its
base along. Every file is verified first: its hash, and that each block and the order of its keys
are sound. --to must not exist, or be an empty directory; it appears in one step when all is done,
and not at all if anything is damaged.

What a restore had fetched when it failed or was killed stays beside it (DIR.bkctl-tmp-...), and the
next one to the same place goes on from there; remove it if there is to be none. --update brings a
directory that an earlier restore made up to date: only files that it lacks are fetched, and it
changes in one step. It must be as it was made: a directory that was written to is refused.

With --start-key and --end-key only those keys are restored, with --filter the rows and indexes of
those of TiDB's tables, by their names at the backup's end. Files of a local backup are hard-linked
where possible: do not change the owner or mode of files in the new directory, as the backup shares
them. The directory is its user's alone to read, or with --group-readable the group's too.

With --pd on the command line it goes into a living TiKV cluster instead, by TiKV's import service,
to be served at once (docs/restore.md). The cluster must hold none of the keys, and its clock be
beyond the backup's end. Stores are in import mode meanwhile, and PD's schedulers paused; both end
with the restore, however it ends. What was restored when it failed stays, and --resume goes on from
there.

With --tidb as well, tables of TiDB come into a cluster in use, beside those that it has, under new
ids and, with --rename, new names (docs/undo.md). They get their names when they are whole.

\b
Example:
  bkctl restore latest --storage local:///backups --to /var/lib/restored
  bkctl restore --at 2026-11-23T10:15:00Z --storage /backups --to /tmp/db --dry-run
  bkctl restore --storage gcs://bucket/backups --to /var/lib/restored --update --rate-limit 50MiB
  bkctl restore latest --storage gcs://bucket/backups --pd 10.0.0.1:2379 --verify
  bkctl restore --storage /backups --pd 10.0.0.2:2379 --tidb 10.0.0.2:4000 --filter shop.orders

\b
Exit codes: 0 restored, or planned; 1 failed; 2 no such backup, bad option or
a --to that is not empty or was changed; 5 the backup is damaged, or --verify finds
other data; 8 --tidb left out tables that it cannot restore;
129/130/143 interrupted.
"""
_MAX_SHOWN = 50


Backup = Annotated[
    str | None, typer.Argument(metavar="[NAME]", help="The backup; default: latest.")
]
Name = Annotated[
    str | None, option("--name", metavar="NAME", help="The backup's name, given as an option.")
]
Partial = Annotated[
    bool,
    option("--partial", help="Take a partial backup, which lacks what its store had lost."),
]


class Directory(OptionGroup, frozen=True):
    """Into a directory"""

    to: Annotated[Path | None, option("--to", metavar="DIR", help="The directory to make.")] = None
    update: Annotated[bool, option("--update", help="Bring what --to holds up to date.")] = False


class Fetching(OptionGroup, frozen=True):
    """How files are fetched"""

    no_verify: Annotated[bool, option("--no-verify", help="Take files as they are, unread.")] = (
        False
    )
    jobs: Annotated[
        int | None,
        option("--jobs", metavar="N", min=1, help="Files at a time, 4 a core at most; default: 4."),
    ] = None
    rate_limit: Annotated[
        str | None,
        option(
            "--rate-limit",
            metavar="SIZE",
            help="Bytes a second from storage, like 50MiB; default: all.",
        ),
    ] = None
    work_dir: WorkDir = None


def restore(
    *,
    ctx: typer.Context,
    backup: Backup = None,
    name: Name = None,
    backups: BackupChoice,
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
    """Restore a backup and say what came of it."""
    from bkctl.restore.plan import DEFAULT_JOBS, RestoreRequest

    given = [choice for choice in (backup, name, backups.at) if choice is not None]
    if len(given) > 1:
        raise UsageError("NAME, --name and --at exclude each other; give one of them")
    if directory.update and tables:
        raise UsageError("--update and --filter exclude each other: tables change their keys")
    if tidb.rename and tidb.tidb is None:
        raise UsageError("--rename is for tables that a TiDB creates; give --tidb")
    pd = _cluster_meant(ctx, cluster.pd, directory.to)
    cipher = encryption.cipher()
    first, last = _window(keys, backups, backup or name, cipher)
    request = RestoreRequest(
        storage=backups.spec(cipher),
        target=Path() if pd is not None else required("--to", directory.to),
        name=backup or name,
        at=backups.at,
        start_key=first,
        end_key=last,
        verify=not fetching.no_verify,
        jobs=bounded_jobs(fetching.jobs, DEFAULT_JOBS),
        cipher=cipher,
        allow_gaps=allow_gaps,
        partial=partial,
        tables=table_filter(tables),
        update=directory.update,
        rate_limit=bytes_a_second(fetching.rate_limit),
        store_id=backups.store_id,
    )
    if pd is not None:
        into = cluster.request(request, pd, tls.make(), fetching.work_dir)
        if tidb.tidb is not None:
            if cluster.as_new:
                raise UsageError("--tidb and --as-new exclude each other: new tables, or old keys")
            code = into_tidb(into, tidb.tidb, tidb, output.json, dry_run=dry_run)
        elif cluster.as_new:
            code = put_back(into, progress, output.json, dry_run=dry_run)
        else:
            code = into_cluster(into, progress, output.json, dry_run=dry_run)
        raise typer.Exit(code)
    for option_name, is_given in (
        ("--into-nonempty", cluster.into_nonempty),
        ("--as-new", cluster.as_new),
        ("--tidb", tidb.tidb),
        ("--verify", cluster.verify),
        ("--disable-ttl", cluster.disable_ttl),
    ):
        if is_given:
            raise UsageError(f"{option_name} is for a living cluster; give --pd, or leave it out")
    findings = _plan(request, output.json) if dry_run else _restore(request, progress, output.json)
    if findings:
        raise typer.Exit(5)


def _window(
    keys: KeysOfKeyspace, backups: BackupChoice, name: str | None, cipher: Cipher | None
) -> tuple[bytes, bytes]:
    """The keys that are asked for, by names of tables as of the backup's end.

    Those of a keyspace begin as the backup's mode has it.
    """
    keys.check_in_backup()  # what is wrong is told before anything is read
    if keys.named:
        from bkctl.repository.read.chain_reader import open_chain

        with backups.open(cipher) as storage:
            reader = open_chain(storage, name, backups.at, store_id=backups.store_id, cipher=cipher)
            return keys.window_by(reader.named_keys(*keys.named))
    if keys.keyspace is None:
        return keys.window()
    from bkctl.repository.catalog.listing import read_catalog

    with backups.open(cipher) as storage:
        chain = read_catalog(storage).resolve(
            name, backups.at, prefer_whole=True, store_id=backups.store_id
        )
    return keys.window_of(None, None, is_raw=chain[-1].facts.mode == "raw")


def _cluster_meant(ctx: typer.Context, pd: str | None, to: Path | None) -> str | None:
    """The PD to restore to, if it was named for this: a backup's settings have one, too."""
    if pd is None:
        return None
    if value_origin(ctx, "pd"):
        if to is None:
            raise UsageError("give --to DIR, or on the command line the --pd of the cluster meant")
        return None
    if to is not None and not value_origin(ctx, "to"):
        raise UsageError("--to and --pd exclude each other: a directory, or a cluster")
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
        would = "would be brought up to date" if request.update else "would be made"
        would = "is up to date" if plan.is_held else would
        page.line(f"{page.bold(str(request.target))}: {would}, nothing is done")
        _print_plan(page, plan)
        _print_findings(page, plan.findings)
    return plan.findings


def _restore(request: RestoreRequest, progress: ProgressMode, as_json: bool) -> tuple[Finding, ...]:
    from bkctl.restore.directory.run import restore as restore_backup
    from bkctl.ui.progress.transfer import TransferLine

    line = TransferLine(progress.value)
    try:
        result = restore_backup(request, line.show, notify)
        interrupts.settle()
    finally:
        line.close()
    _warn(request, result.plan)
    status = "damaged" if result.findings else "ok"
    document = _document(result.target, result.plan, result.findings, status)
    document["how"] = {how.value: count for how, count in result.counts}
    document["seconds"] = result.seconds
    tell_restore(document, result.plan, result.findings)
    if as_json:
        print_json(document)
    else:
        _print_result(Page.of_stdout(), result)
    return result.findings


def _warn(request: RestoreRequest, plan: RestorePlan) -> None:
    from bkctl.repository.backupmeta.key_set import KeySet

    warn_of_skipped(plan.damaged_newer, plan.warnings)
    if plan.holes or plan.uncovered or plan.limited_to:
        know_tables(request.storage, plan.chain[-1].name, request.cipher)
    for hole in plan.holes:
        log.warning("gaps", f"not restored: {hole}")
    if plan.uncovered:
        message = f"not in the backup, which never covered them: keys {plan.uncovered}"
        log.warning("gaps", message, gaps=len(plan.uncovered.ranges))
    if plan.chain[-1].facts.is_lacking and not (plan.holes or plan.uncovered):
        message = f"{plan.chain[-1].name} may lack writes that the cluster acknowledged"
        log.warning("incomplete", message, name=plan.chain[-1].name)
    if plan.limited_to is not None:
        keys = KeySet((plan.limited_to,))
        log.warning("limited", f"{plan.chain[-1].name} is limited to keys {keys}")


def _document(
    target: Path, plan: RestorePlan, findings: tuple[Finding, ...], status: str
) -> dict[str, object]:
    return {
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
        page.line(f"{page.bold(str(result.target))}: not made, as the backup is damaged")
        _print_findings(page, result.findings)
        return
    done = f"restored in {format_duration(result.seconds)}"
    page.line(f"{page.bold(str(result.target))}: {'up to date' if result.plan.is_held else done}")
    _print_plan(page, result.plan)
    came = ", ".join(f"{format_count(count)} {how.value}" for how, count in result.counts if count)
    if came:
        page.line(f"  how     {came}")
    page.line("  use     read keys from it with any RocksDB tool; TiKV does not start on it")


def _print_plan(page: Page, plan: RestorePlan) -> None:
    page.line(f"  from    {' → '.join(backup.name for backup in plan.chain)}")
    if plan.end_ts:
        page.line(f"  as of   {plan.end_ts} ({format_ts(plan.end_ts)})")
    parts = [f"{format_count(len(plan.files))}, {format_size(plan.size)}"]
    if plan.partial:
        parts.append(f"{format_count(plan.partial)} of them in part")
    if plan.left_out:
        parts.append(f"{format_count(plan.left_out)} left out")
    page.line(f"  files   {', '.join(parts)}")


def _print_findings(page: Page, findings: tuple[Finding, ...]) -> None:
    for finding in findings[:_MAX_SHOWN]:
        page.line(f"  {finding}")
    if len(findings) > _MAX_SHOWN:
        page.line(f"  and {len(findings) - _MAX_SHOWN:,} more (see --json)")
