"""Declare the options of `bkctl export`, check them, and convert them into a request."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.command_line import Printed, mask_logins
from bkctl.commands.framework.declare import (
    AllowGaps,
    DryRun,
    Jobs,
    Progress,
    ProgressMode,
    RateLimit,
    option,
    parse_point,
    parse_rate_limit,
    required,
)
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.overrule import OverruleFindings
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.accounts import Accounts
from bkctl.commands.options.selection.before_drop import BeforeDrop
from bkctl.commands.options.selection.raw_kv import RawOfVersion
from bkctl.commands.options.selection.table_filter import Filter, Partition, partition_filter
from bkctl.commands.options.source.store import CompareReplicas, Dbs, SourceAccess
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.fill import FillFrom
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.options.stored.output_files import GroupReadable
from bkctl.commands.options.stored.repository import Backups
from bkctl.commands.parsing.sizes_durations import size
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.errors import UsageError, missing_library

if TYPE_CHECKING:
    from bkctl.export.model.request import ExportRequest


class ExportFormat(StrEnum):
    """The file format of exported rows."""

    PARQUET = "parquet"
    CSV = "csv"
    SQL = "sql"


class Codec(StrEnum):
    """The compression algorithm of exported files."""

    NONE = "none"
    ZSTD = "zstd"
    GZIP = "gzip"
    SNAPPY = "snappy"


class KeysAs(StrEnum):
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
    format: Annotated[
        ExportFormat, option("--format", help="File format of the exported rows.")
    ] = ExportFormat.CSV
    file_size: Annotated[
        str,
        option(
            "--file-size",
            metavar="SIZE",
            help="Start a new output file after this many bytes. A CSV file ends earlier if TiDB "
            "could not load more in one transaction.",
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
    keep_ttl: Annotated[
        bool,
        option(
            "--keep-ttl",
            help=(
                "Write schema files with each table's own TTL setting. By default, they have "
                "TTL_ENABLE='OFF', so that TTL jobs do not delete loaded rows."
            ),
        ),
    ] = False

    def codec(self) -> str:
        """Return the name of the compression codec for the exported files.

        Raise UsageError if the file format does not support that codec.
        """
        if self.compression is None:
            return "zstd" if self.format is ExportFormat.PARQUET else "none"
        if self.compression is Codec.SNAPPY and self.format is not ExportFormat.PARQUET:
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
            "With --log, the cluster shows which rows the log does not have. With "
            "--before-drop, it knows the newest statements."
        ),
    ),
    Printed(mask_logins),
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


class SchemaSource(OptionGroup, frozen=True):
    """Schemas

    The options that take the table definitions from another source than the rows.
    """

    schemas_from: Annotated[
        str | None,
        option(
            "--schemas-from",
            metavar="URL|PATH",
            help=(
                "Take the table definitions from a backup repository, br archive or store of the "
                "same cluster. Rows of tables that it does not have are exported by table ID."
            ),
        ),
    ] = None
    schemas_backup: Annotated[
        str | None,
        option(
            "--schemas-backup",
            metavar="NAME",
            help="Name of the backup to use in the --schemas-from repository (default: latest).",
        ),
    ] = None


class ExportOptions(OptionGroup, frozen=True):
    """Options

    All options of `bkctl export`, in the order of its help.
    """

    names: Names = None
    backups: Backups = Backups()
    db: Dbs = None
    hosts: TopologyOptions = TopologyOptions()
    pd: Pd = None
    tls: TlsOptions = TlsOptions()
    at: At = None
    before_drop: BeforeDrop = False
    log_backup: LogOptions = LogOptions()
    files: Files = Files()
    tables: Filter = None
    partition: Partition = None
    accounts: Accounts = None
    schemas: SchemaSource = SchemaSource()
    resume: Resume = False
    dry_run: DryRun = False
    allow_gaps: AllowGaps = False
    overrule: OverruleFindings = None
    skip_damaged: SkipDamaged = False
    compare_replicas: CompareReplicas = False
    fill_from: FillFrom = None
    access: SourceAccess = SourceAccess()
    raw: RawOfVersion = RawOfVersion()
    jobs: Jobs = None
    rate_limit: RateLimit = None
    encryption: Encryption = Encryption()
    group_readable: GroupReadable = False
    progress: Progress = ProgressMode.AUTO
    output: Output = Output()

    def request(self) -> ExportRequest:
        """Return the export's output settings; raise UsageError if an option is invalid.

        They are the same for an export from a backup and from stores.
        """
        files, jobs = self.files, bounded_jobs(self.jobs)
        to = required("--to", files.to)
        try:
            import pyarrow  # noqa: F401 - what all of it is made with
        except ImportError:
            raise missing_library("bkctl export", "pyarrow>=20.0") from None
        from bkctl.export.formats.time_zone import time_zone_converter
        from bkctl.export.model.raw_kv import ExportKeyFormat
        from bkctl.export.model.request import ExportRequest
        from bkctl.export.model.settings import RowFormat

        time_zone_converter(files.time_zone)
        if files.format is not ExportFormat.CSV and files.time_zone != "UTC":
            raise UsageError(
                "--time-zone requires --format csv; other formats write TIMESTAMP values in UTC"
            )
        request = ExportRequest(
            to=parse_storage_option(to),
            files=RowFormat(
                file_format=files.format.value,
                compression=files.codec(),
                file_size=size("--file-size", files.file_size),
                time_zone=files.time_zone,
                key_format=ExportKeyFormat(files.key_format.value),
            ),
            tables=partition_filter(self.tables, self.partition),
            jobs=jobs,
            rate_limit=parse_rate_limit(self.rate_limit),
            work_dir=self.access.work_dir,
            resume=self.resume,
            allow_gaps=self.allow_gaps,
            skips_damaged=self.skip_damaged,
            keeps_ttl=files.keep_ttl,
        )
        if not self.accounts:
            return request
        from bkctl.export.sources.account_rows import for_accounts
        from bkctl.tidb.accounts.patterns import AccountPatterns

        return for_accounts(request, AccountPatterns.parse(self.accounts))
