"""`bkctl export`: writes tables as Parquet, CSV or SQL, from a backup or directly from stores."""

from __future__ import annotations

import contextlib
import time
from contextlib import nullcontext
from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from bkctl.commands.export.accounts import export_accounts, only_accounts
from bkctl.commands.export.options import ExportOptions
from bkctl.commands.export.schemas import read_schemas
from bkctl.commands.export.source_choice import Source, select_source
from bkctl.commands.export.sources import open_backup_contents, open_store_contents
from bkctl.commands.framework.declare import notify, required
from bkctl.commands.options.source.topology import remote_workers
from bkctl.commands.parsing.storage_url import for_readable_data, parse_storage_option
from bkctl.commands.restore.other_backups import naming_other_backup
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.advice import advised_command
from bkctl.commands.runtime.backup_hosts import reading_hosts
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.job_count import with_job_count_notice
from bkctl.commands.runtime.remedies import doctor_advice
from bkctl.commands.runtime.signals import stop_on_signal
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import (
    Advice,
    CancelledError,
    CorruptionError,
    DamagedBackupError,
    KeyIsLockedError,
    RangesFailedError,
)
from bkctl.regions.check import NOT_LEADER
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.exports import export_document, print_export
from bkctl.ui.terminal import log
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.kinds import Flag
from bkctl.verdict.outcome import OK, PLANNED, Outcome

if TYPE_CHECKING:
    from bkctl.commands.runtime.signals import Stop
    from bkctl.export.model.report import ExportReport
    from bkctl.export.model.request import ExportRequest
    from bkctl.export.output.destination import Destination
    from bkctl.export.sources.source import Contents
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.source.workers import Executor
    from bkctl.storage.url import StorageSpec

HELP = """\
No running cluster is needed. The source is either a backup chain (NAME, latest by default, or --at
TS for the newest backup that ends at or before TS) or the stores of a TiKV cluster (--db), even an
offline one. Files are named as in Dumpling, and include the CREATE DATABASE and CREATE TABLE
statements. A CSV or SQL export includes load.sh, which loads it into TiDB, MySQL or MariaDB, and
lightning.toml for TiDB Lightning. Generated columns are omitted from the rows.

With both --storage and --topology on the command line, the cluster's hosts read the backup and
write the files, if they can reach the storage. TiKV need not be running there.

With --log, a br log backup is applied to the backup chain, up to exactly --at TS or by default to
the log's checkpoint (docs/point-in-time.md). --before-drop selects the last moment before the
newest DROP or TRUNCATE of the tables in --filter.

With --accounts, users and roles are exported instead of tables, as CREATE USER and GRANT statements
in accounts.sql. That file has password hashes. load.sh loads it into any supported TiDB.

Keys that belong to no table (TiKV without TiDB, or RawKV data) are exported as the table tikv.pairs
with the key, value, commit time and expiry time. --to must be empty; the export is complete once it
contains a file named metadata. If a Parquet type cannot represent a value (0000-00-00), that column
is written as text, with a warning.

\b
Example:
  bkctl export --storage local:///backups --to /exports/monday --format parquet
  bkctl export --db '/disks/tikv*' --to s3://lake/orders --format csv --filter 'shop.*'
  bkctl export --storage /backups --to /exports/sql --format sql --at 2026-11-24T01:00:00Z

\b
Exit codes: 0 exported; 1 failure; 2 invalid option, unreadable input or --to
is not empty, nothing was started; 3 some key ranges failed, and finished ranges
are kept for --resume; 4 like 3, but all ranges failed because of transaction
locks; 5 the backup is corrupt or known to be wrong; 6 another run is writing to
--to; 7 some Regions had no Raft quorum (--allow-minority); 8 rows are missing
(--allow-gaps, --skip-damaged) or may be wrong, or some tables have no schema or
cannot be exported, or an account is incomplete; 129/130/143 interrupted.
"""

_MAX_SHOWN = 50
_EMPTY = "the export is empty: no rows exist at the selected time; check --at and --filter"


def export(ctx: typer.Context, *, options: ExportOptions) -> None:
    """Run `bkctl export`: write tables from a backup or from TiKV stores to Parquet, CSV or SQL
    files, and print a summary.
    """
    if options.accounts:
        options = only_accounts(ctx, options)
    request = options.request()
    from bkctl.export.output.check_destination import split_destination
    from bkctl.export.output.destination import Destination
    from bkctl.export.run import export_workers
    from bkctl.export.sources.account_rows import needing_accounts
    from bkctl.storage.url import load_backend, open_storage

    source, options = select_source(ctx, options)
    folder, name = split_destination(request.to)
    load_backend(folder)
    with (
        remote_workers(source.cluster, folder, ["pyarrow"])
        if source.is_stores and source.cluster is not None
        else export_workers(request.jobs) as executor,
        _reading_hosts(options, source, folder) as hosts,
        stop_on_signal() as stop,
        open_storage(folder) as storage,
        nullcontext() if source.is_stores else naming_other_backup(ctx, options),
        needing_accounts() if options.accounts else nullcontext(),
    ):
        destination = Destination(storage, name)
        borrowed = read_schemas(
            options.schemas, request, options.access, options.encryption, destination, stop.is_asked
        )
        is_now = source.is_stores and options.at is None
        request = replace(request, borrowed=borrowed, is_now=is_now)
        opened_at = time.monotonic()
        with (
            open_store_contents(options, request, source.cluster, destination, executor, stop)
            if source.is_stores
            else open_backup_contents(options, request, destination, stop)
        ) as contents:
            if options.accounts:
                export_accounts(options, request, contents, destination, executor, stop)
                return
            current_verdict().admit([*contents.gaps, *contents.loads])
            replay_seconds = time.monotonic() - opened_at if options.log_backup.log_url else 0.0
            report = _write(options, request, contents, destination, executor, hosts, stop)
            report = replace(report, seconds=round(report.seconds + replay_seconds, 3))
    print_report(report, as_json=options.output.json)
    if report.is_cancelled:
        raise CancelledError(
            stop.signum, "to continue the export, run the same command with --resume"
        )
    _advise(ctx, ctx.params["to"], report)


def _reading_hosts(
    options: ExportOptions, source: Source, folder: StorageSpec
) -> contextlib.AbstractContextManager[BackupHosts | None]:
    """Return a context manager for the cluster's hosts, which export a backup to `folder`.

    It yields None for stores, without a cluster, in a dry run, and for the few rows of accounts.
    """
    if source.is_stores or source.cluster is None or options.dry_run or options.accounts:
        return contextlib.nullcontext()
    backups = parse_storage_option(required("--storage", options.backups.storage))
    return reading_hosts(source.cluster, backups, folder, ["pyarrow"], options.access.priority)


def _write(
    options: ExportOptions,
    request: ExportRequest,
    contents: Contents,
    destination: Destination,
    executor: Executor,
    hosts: BackupHosts | None,
    stop: Stop,
) -> ExportReport:
    """Write the rows of `contents`, or only plan that with --dry-run, and return the report."""
    from bkctl.export.run import export as export_rows
    from bkctl.export.run import plan_export
    from bkctl.tidb.schema.table_names import TableNames
    from bkctl.ui.progress.listeners import make_listener

    naming.use(TableNames.of(contents.schemas.tables))
    if options.dry_run:
        destination.is_started(resumes=options.resume)
        return plan_export(request, contents)
    progress = make_listener(options.progress.value, may_retry=True)
    listener = with_job_count_notice(progress, options.jobs)
    report = export_rows(
        request, contents, destination, executor, listener, stop.is_asked, notify, hosts
    )
    failed = (each.backup_range for each in report.failures)
    listener.gave_up([(each.raw_start_key, each.raw_end_key) for each in failed])
    return report


def _own_outcome(report: ExportReport) -> Outcome:
    """Return whether the export has run to its end, or else the kind of its failure."""
    if report.is_cancelled:
        return Outcome("cancelled")
    own = PLANNED if report.is_planned else OK
    if not (kinds := {failure.kind for failure in report.failures}):
        return own
    if kinds == {KeyIsLockedError.kind}:
        return own.ending_with(KeyIsLockedError.exit_code)
    is_damaged = CorruptionError.kind in kinds and report.backups
    return own.ending_with((DamagedBackupError if is_damaged else RangesFailedError).exit_code)


def _advise(ctx: typer.Context, to: str, report: ExportReport) -> None:
    """Print the command that exports what is readable in the failed key ranges of `report`."""
    kinds = {failure.kind for failure in report.failures}
    values: dict[str, object] = {"allow_minority": True} if NOT_LEADER in kinds else {}
    is_damaged = any(failure.is_damage for failure in report.failures)
    if is_damaged or KeyIsLockedError.kind in kinds:
        values[Flag.SKIP_DAMAGED] = True
    if any(not ctx.params[name] for name in values):
        if not report.is_planned:  # An export cannot be resumed with other settings.
            values |= {"to": for_readable_data(to), "resume": None}
        advice = Advice("To get the readable data", values)
        log.error("notice", f"{advice.purpose}, run: {advised_command(ctx, advice)}")
    if is_damaged and not report.backups:
        log.info("notice", doctor_advice())


def print_report(report: ExportReport, *, as_json: bool) -> None:
    """Print an export's result or plan, log its warnings, and record it for hooks and metrics."""
    _warn(report)
    document = tasks.finish(
        export_document(report),
        _own_outcome(report),
        is_partial=bool(report.damaged or report.left_out or report.unfinished),
        has_minority=bool(report.minority),
    )
    tasks.record_result(
        document,
        files=sum(table.files for table in report.tables),
        size=report.size,
        errors=(
            *(Failure(failure.kind, failure.message) for failure in report.failures),
            *(Failure("other", str(table)) for table in report.left_out),
            *(Failure("other", message) for message in report.unfinished),
        ),
    )
    if as_json:
        print_json(document)
    else:
        print_export(page := Page.of_stdout(), report)
        print_cross_check(page, "log: ")


def _warn(report: ExportReport) -> None:
    for note in (*report.unfinished, *report.notes[:_MAX_SHOWN]):
        log.tell_once(note, "note")
    if len(report.notes) > _MAX_SHOWN:
        log.warning("note", f"and {len(report.notes) - _MAX_SHOWN:,} more notes (see --json)")
    for table in report.left_out:
        log.error("table_left_out", str(table))
    if report.minority and not report.backups:  # The gate has warned of a backup.
        count = len(report.minority)
        log.warning(
            "minority",
            f"{count:,} {'Region' if count == 1 else 'Regions'} had no Raft quorum (a majority of "
            "voters), so acknowledged writes may be missing; export again with the cluster's "
            "other stores if you have them",
            regions=count,
        )
    reasons = dict.fromkeys((failure.kind, failure.message) for failure in report.failures)
    for kind, message in list(reasons)[:_MAX_SHOWN]:
        log.error("range_failed", f"{kind}: {message}", kind=kind)
    if len(reasons) > _MAX_SHOWN:
        log.error("range_failed", f"and {len(reasons) - _MAX_SHOWN:,} more (see --json)")
    if report.is_whole and not report.rows and not report.left_out:
        log.warning("empty", _EMPTY)
