"""`bkctl export`: writes tables as Parquet, CSV or SQL, from a backup or directly from stores."""

from __future__ import annotations

import contextlib
from enum import Enum
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.commands.framework import declare as options
from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import option, parse_point, required
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.log_backup import LogOptions
from bkctl.commands.options.output import Output
from bkctl.commands.options.output_files import GroupReadable
from bkctl.commands.options.raw_kv import RawOfVersion
from bkctl.commands.options.repository import Backups
from bkctl.commands.options.store import Dbs, SourceAccess
from bkctl.commands.options.store_choice import overridden_options, with_defaults
from bkctl.commands.options.table_filter import Filter, table_filter
from bkctl.commands.options.tls import TlsOptions
from bkctl.commands.options.topology import TopologyOptions, pd_of_topology, remote_workers
from bkctl.commands.parsing.sizes_durations import size
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.restore.export_schemas import SchemaSource
from bkctl.commands.restore.export_sources import (
    open_chain_contents,
    open_store_contents,
    stores_to_read,
    with_running_cluster,
)
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.job_count import bounded_jobs, with_job_count_notice
from bkctl.commands.runtime.signals import stop_on_signal
from bkctl.errors import (
    CancelledError,
    CorruptionError,
    KeyIsLockedError,
    UsageError,
    missing_library,
)
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.exports import export_document, print_export, without_names
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.export.model.report import ExportReport
    from bkctl.export.model.request import ExportRequest
    from bkctl.export.sources.source import Contents

HELP = """\
No running cluster is needed. The source is either a backup chain (NAME, latest by default, or --at
TS for the newest backup that ends at or before TS) or the stores of a TiKV cluster (--db), even an
offline one. Files are named as in Dumpling, and include the CREATE DATABASE and CREATE TABLE
statements. A CSV or SQL export includes load.sh, which loads it into TiDB, MySQL or MariaDB, and
lightning.toml for TiDB Lightning. Generated columns are omitted from the rows.

With --log, a br log backup is applied to the backup chain, up to exactly --at TS or by default to
the log's checkpoint (docs/point-in-time.md).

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
locks; 5 the backup is corrupt; 6 another run is writing to --to; 7 some Regions
had no Raft quorum (--allow-minority); 8 rows were skipped or are uncertain
(--skip-damaged), or some tables have no schema or cannot be exported;
129/130/143 interrupted.
"""
_BACKUP_ONLY_OPTIONS = frozenset({"crypter_method", "crypter_key", "crypter_key_file"})
_LOG_OPTIONS = frozenset(LogOptions.__struct_fields__)
_STORE_ONLY_OPTIONS = frozenset(
    {"raw", "cf", "api_version", "allow_minority", "raft_log", "raft_dir", "wal_dir", "recovery"}
    | {"master_key", "data_key", "pd"}
)
"""The options that apply only to exports from backups, and only to exports from stores."""
_FAILED, _LOCKED, _DAMAGED, _MINORITY, _PARTIAL = 3, 4, 5, 7, 8
_MAX_SHOWN = 50
_SALVAGE_HINT = (
    "use --skip-damaged with --db to export all data that can still be read; bkctl doctor --db "
    "PATH shows what is corrupt"
)
_EMPTY = "the export is empty: no rows exist at the selected time; check --at and --filter"


class Format(str, Enum):
    """The file format of exported rows."""

    PARQUET = "parquet"
    CSV = "csv"
    SQL = "sql"


class Codec(str, Enum):
    """The compression algorithm of exported files."""

    NONE = "none"
    ZSTD = "zstd"
    GZIP = "gzip"
    SNAPPY = "snappy"


class KeysAs(str, Enum):
    """The output format of keys that belong to no table."""

    HEX = "hex"
    ESCAPED = "escaped"
    RAW = "raw"


Names = Annotated[
    list[str] | None,
    typer.Argument(metavar="[NAME]", help="Name of the backup to export (default: latest)."),
]


class Files(OptionGroup, frozen=True):
    """Output files

    The options that set the location, format, size and compression of exported files.
    """

    to: Annotated[
        str | None,
        option(
            "--to",
            metavar="DIR|URL",
            help="Empty directory or object storage URL to write the export to.",
        ),
    ] = None
    format: Annotated[Format, option("--format", help="File format of the exported rows.")] = (
        Format.CSV
    )
    file_size: Annotated[
        str,
        option(
            "--file-size", metavar="SIZE", help="Start a new output file after this many bytes."
        ),
    ] = "256MiB"
    compression: Annotated[
        Codec | None,
        option(
            "--compression",
            help=(
                "Compression of the output files. Default: zstd for Parquet, none for CSV and SQL."
            ),
        ),
    ] = None
    time_zone: Annotated[
        str,
        option(
            "--time-zone",
            metavar="ZONE",
            help="Time zone of TIMESTAMP values in CSV files, such as Europe/Berlin.",
        ),
    ] = "UTC"
    key_format: Annotated[
        KeysAs,
        option(
            "--key-format",
            help=(
                "Format of keys in the exported files, for data outside TiDB tables such as "
                "RawKV: hexadecimal, text with backslash escapes, or unchanged bytes (raw)."
            ),
        ),
    ] = KeysAs.HEX

    def codec(self) -> str:
        """Return the name of the compression codec for the exported files.

        Raise UsageError if the file format does not support that codec.
        """
        if self.compression is None:
            return "zstd" if self.format is Format.PARQUET else "none"
        if self.compression is Codec.SNAPPY and self.format is not Format.PARQUET:
            raise UsageError(
                "--compression snappy requires --format parquet; for CSV or SQL, choose zstd, "
                "gzip or none"
            )
        return self.compression.value


At = Annotated[
    int | None,
    option(
        "--at",
        metavar="TS",
        parser=parse_point,
        help=(
            "Export the newest backup that ends at or before this time. With --log or --db, "
            "export the data as of exactly this time."
        ),
    ),
]
Pd = Annotated[
    str | None,
    option(
        "--pd",
        metavar="URL",
        help=(
            "PD address, for an export from the stores of a running cluster. It is used to get "
            "the current timestamp and to resolve transaction locks. Default: from --topology. "
            "With --log, the cluster shows which rows the log does not have."
        ),
    ),
]
Resume = Annotated[bool, option("--resume", help="Resume an interrupted export in --to.")]
SkipDamaged = Annotated[
    bool,
    option(
        "--skip-damaged",
        help=(
            "Skip corrupt data instead of failing, and list the skipped and uncertain keys. Rows "
            "without a schema are exported by table ID, and --at may be before the GC safe point."
        ),
    ),
]


def export(
    ctx: typer.Context,
    *,
    names: Names = None,
    backups: Backups,
    db: Dbs = None,
    hosts: TopologyOptions,
    pd: Pd = None,
    tls: TlsOptions,
    at: At = None,
    log_backup: LogOptions,
    files: Files,
    tables: Filter = None,
    schemas: SchemaSource,
    resume: Resume = False,
    dry_run: options.DryRun = False,
    allow_gaps: options.AllowGaps = False,
    skip_damaged: SkipDamaged = False,
    access: SourceAccess,
    raw: RawOfVersion,
    jobs: options.Jobs = None,
    rate_limit: options.RateLimit = None,
    encryption: Encryption,
    group_readable: GroupReadable = False,
    progress: options.Progress = options.ProgressMode.AUTO,
    output: Output,
) -> None:
    """Run `bkctl export`: write tables from a backup or from TiKV stores to Parquet, CSV or SQL
    files, and print a summary.
    """
    request = _request(
        files, tables, access, bounded_jobs(jobs), rate_limit, resume, allow_gaps, skip_damaged
    )
    from bkctl.export.output.check_destination import split_destination
    from bkctl.export.output.destination import Destination
    from bkctl.export.run import export as export_rows
    from bkctl.export.run import export_workers, plan_export
    from bkctl.storage.url import load_backend, open_storage
    from bkctl.tidb.schema.table_names import TableNames
    from bkctl.ui.progress.listeners import make_listener

    is_from_stores = _is_from_stores(ctx)
    _check_options(ctx, is_from_stores=is_from_stores)
    remote = None
    if is_from_stores:
        ignored = overridden_options(ctx)
        hosts, access = with_defaults(hosts, ignored), with_defaults(access, ignored)
        backups, db = with_defaults(backups, ignored), None if "db" in ignored else db
        remote = hosts.cluster(
            jobs,
            access.work_dir,
            pd,
            tls,
            db=db or names,
            wal_dir=access.wal_dir,
            raft_dir=access.raft_dir,
            store_id=backups.store_id,
            skip_damaged=skip_damaged,
        )
    if remote is not None:
        pd, tls = pd_of_topology(remote, pd, tls)
    folder, name = split_destination(request.to)
    load_backend(folder)
    with (
        export_workers(request.jobs)
        if remote is None
        else remote_workers(remote, folder, ["pyarrow"]) as executor,
        stop_on_signal() as stop,
        open_storage(folder) as storage,
    ):
        destination = Destination(storage, name)
        borrowed = schemas.read(request, access, encryption, destination, stop.is_asked)
        request = replace(request, borrowed=borrowed)
        contents: contextlib.AbstractContextManager[Contents]
        if is_from_stores:
            request = replace(request, is_now=at is None)
            paths = [*(db or ()), *(names or ())] if remote is None else remote.paths
            stores = stores_to_read(request, paths, at, access, raw, backups.store_id, destination)
            stores = with_running_cluster(stores, request, pd, tls.make())
            contents = open_store_contents(stores, request, executor, stop.is_asked)
        else:
            # A configured cluster may be the one that was lost.
            pd = None if value_origin(ctx, "pd") else pd
            contents = open_chain_contents(
                request,
                backups,
                names,
                at,
                log_backup,
                encryption,
                destination,
                stop,
                pd,
                tls.make() if pd else None,
            )
        with contents as found:
            naming.use(TableNames.of(found.schemas.tables))
            if dry_run:
                destination.is_started(resumes=resume)
                report = plan_export(request, found)
            else:
                listener = with_job_count_notice(
                    make_listener(progress.value, may_retry=True), jobs
                )
                report = export_rows(
                    request, found, destination, executor, listener, stop.is_asked, options.notify
                )
                failed = (each.backup_range for each in report.failures)
                listener.gave_up([(each.raw_start_key, each.raw_end_key) for each in failed])
    print_report(report, as_json=output.json)
    if report.is_cancelled:
        raise CancelledError(
            stop.signum, "to continue the export, run the same command with --resume"
        )
    if code := exit_code(report):
        raise typer.Exit(code)


def _is_from_stores(ctx: typer.Context) -> bool:
    """Return True to export from TiKV stores (--db or --topology), or False for a backup.

    If both are set, the option on the command line overrides the configured one.
    """
    store_options = [name for name in ("db", "topology") if ctx.params.get(name)]
    if not store_options or ctx.params.get("storage") is None:
        return bool(store_options)
    typed = [name for name in store_options if not value_origin(ctx, name)]
    if typed and not value_origin(ctx, "storage"):
        raise UsageError(
            f"--{typed[0]} and --storage cannot be used together; export from either stores or "
            "a backup"
        )
    return bool(typed)


def _check_options(ctx: typer.Context, *, is_from_stores: bool) -> None:
    """Raise UsageError for a command-line option that does not apply to the export's source.

    `is_from_stores` is true for an export from TiKV stores (--db), and false for an export from a
    backup.
    """
    unread = _BACKUP_ONLY_OPTIONS | _LOG_OPTIONS if is_from_stores else _STORE_ONLY_OPTIONS
    if ctx.params.get("schemas_from") is not None:  # That source can be encrypted too.
        unread -= _BACKUP_ONLY_OPTIONS | {"master_key", "data_key"}
    if ctx.params.get("log_url") is not None:
        unread -= {"pd"}
    for parameter in ctx.command.params:
        source = ctx.get_parameter_source(parameter.name or "")
        if parameter.name in unread and source is not None and source.name == "COMMANDLINE":
            source_kind = "stores (--db)" if is_from_stores else "backups (--storage)"
            raise UsageError(
                f"{parameter.opts[0]} does not apply to an export from {source_kind}; remove it"
            )


def _request(
    files: Files,
    tables: list[str] | None,
    access: SourceAccess,
    jobs: int,
    rate_limit: str | None,
    resume: bool,
    allow_gaps: bool,
    skip_damaged: bool,
) -> ExportRequest:
    to = required("--to", files.to)
    try:
        import pyarrow  # noqa: F401 - what all of it is made with
    except ImportError:
        raise missing_library("bkctl export", "pyarrow>=19") from None
    from bkctl.export.formats.time_zone import time_zone_converter
    from bkctl.export.model.raw_kv import ExportKeyFormat
    from bkctl.export.model.request import ExportRequest

    time_zone_converter(files.time_zone)
    if files.format is not Format.CSV and files.time_zone != "UTC":
        raise UsageError(
            "--time-zone requires --format csv; other formats write TIMESTAMP values in UTC"
        )
    return ExportRequest(
        to=parse_storage_option(to),
        file_format=files.format.value,
        compression=files.codec(),
        file_size=size("--file-size", files.file_size),
        tables=table_filter(tables),
        time_zone=files.time_zone,
        key_format=ExportKeyFormat(files.key_format.value),
        jobs=jobs,
        rate_limit=options.parse_rate_limit(rate_limit),
        work_dir=access.work_dir,
        resume=resume,
        allow_gaps=allow_gaps,
        skips_damaged=skip_damaged,
    )


def exit_code(report: ExportReport) -> int:
    """Return the exit code of `bkctl export`: 0 if the export is complete, or the code for the kind
    of failure or missing data in `report`.
    """
    kinds = {failure.kind for failure in report.failures}
    if kinds == {KeyIsLockedError.kind}:
        return _LOCKED
    if kinds:
        return _DAMAGED if CorruptionError.kind in kinds and report.backups else _FAILED
    if report.damaged or report.left_out:
        return _PARTIAL
    return _MINORITY if report.minority else 0


def print_report(report: ExportReport, *, as_json: bool) -> None:
    """Print an export's result or plan, log its warnings, and record it for hooks and metrics."""
    if redaction.is_on():
        report = without_names(report)
    _warn(report)
    document = export_document(report)
    tasks.record_result(
        document,
        files=sum(table.files for table in report.tables),
        size=report.size,
        errors=(
            *(Failure(failure.kind, failure.message) for failure in report.failures),
            *(Failure("other", str(table)) for table in report.left_out),
        ),
    )
    if as_json:
        print_json(document)
    else:
        print_export(Page.of_stdout(), report)


def _warn(report: ExportReport) -> None:
    for note in report.notes[:_MAX_SHOWN]:
        log.warning("note", note)
    if len(report.notes) > _MAX_SHOWN:
        log.warning("note", f"and {len(report.notes) - _MAX_SHOWN:,} more notes (see --json)")
    for table in report.left_out:
        log.error("table_left_out", str(table))
    if report.minority:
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
    if not report.backups and any(kind == CorruptionError.kind for kind, _ in reasons):
        log.info("notice", _SALVAGE_HINT)
    if report.is_whole and not report.rows and not report.left_out:
        log.warning("empty", _EMPTY)
