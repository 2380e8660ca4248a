"""Declare the options of `bkctl restore`, check them, and convert them into a request."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import (
    AllowGaps,
    DryRun,
    Progress,
    ProgressMode,
    WorkDir,
    option,
    parse_rate_limit,
    required,
)
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.framework.unused_options import warn_of_unused
from bkctl.commands.options.overrule import OverruleOption
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.accounts import Accounts
from bkctl.commands.options.selection.before_drop import BeforeDrop
from bkctl.commands.options.selection.key_range import KeysOfKeyspace
from bkctl.commands.options.selection.table_filter import Filter, Partition, partition_filter
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.fill import FillFrom, check_without_log
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.options.stored.output_files import GroupReadable
from bkctl.commands.query.get import BackupChoiceOptions
from bkctl.commands.restore.before_drop import before_drop
from bkctl.commands.restore.to_cluster import IntoCluster
from bkctl.commands.restore.to_directory import IntoDirectory
from bkctl.commands.restore.to_tidb import IntoTidb
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.verdict import current_gate
from bkctl.errors import Advice, UsageError

if TYPE_CHECKING:
    from bkctl.maintain.fetch.download import FetchSettings
    from bkctl.restore.plan import RestoreRequest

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


class DamageOptions(OptionGroup, frozen=True):
    """Partial and damaged backups

    The options for restoring a backup that has lost keys.
    """

    partial: Annotated[
        bool,
        option(
            "--partial",
            help=(
                "Allow restoring a partial backup, which was taken from a corrupt store with "
                "--skip-damaged and is missing the unreadable keys."
            ),
        ),
    ] = False
    skip_damaged: Annotated[
        bool,
        option(
            "--skip-damaged",
            help="Restore what survives in a corrupt backup, and list the lost keys.",
        ),
    ] = False
    fill_from: FillFrom = None


class Fetching(OptionGroup, frozen=True):
    """Downloading backup files

    The options that control how a restore downloads and verifies the backup's files.
    """

    skip_file_check: Annotated[
        bool,
        option("--skip-file-check", help="Do not check the backup's files before restoring them."),
    ] = False
    jobs: Annotated[
        int | None,
        option(
            "--jobs",
            metavar="N",
            min=1,
            help=(
                "Number of files to restore in parallel. Default: one per CPU core, but at least "
                "4, into an empty cluster, and otherwise up to 4. With --topology, "
                "it applies to each store, and the default is a quarter of the host's cores. A "
                "value above 4 per CPU core is lowered to that limit."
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

    def settings(self) -> FetchSettings:
        """Return the parsed settings, or raise UsageError for an invalid rate limit."""
        from bkctl.maintain.fetch.download import DEFAULT_JOBS, FetchSettings

        jobs, rate_limit = bounded_jobs(self.jobs, DEFAULT_JOBS), parse_rate_limit(self.rate_limit)
        checks = not self.skip_file_check
        return FetchSettings(checks, jobs, rate_limit, self.work_dir, self.jobs is None)


class RestoreOptions(OptionGroup, frozen=True):
    """Options

    All options of `bkctl restore`, in the order of its help. `directory`, `cluster` and `tidb`
    belong to one target each.
    """

    backup: Backup = None
    name: Name = None
    backups: BackupChoiceOptions = BackupChoiceOptions()
    before_drop: BeforeDrop = False
    log_backup: LogOptions = LogOptions()
    directory: IntoDirectory = IntoDirectory()
    cluster: IntoCluster = IntoCluster()
    tidb: IntoTidb = IntoTidb()
    hosts: TopologyOptions = TopologyOptions()
    tls: TlsOptions = TlsOptions()
    tables: Filter = None
    partition: Partition = None
    accounts: Accounts = None
    keys: KeysOfKeyspace = KeysOfKeyspace()
    allow_gaps: AllowGaps = False
    damage: DamageOptions = DamageOptions()
    overrule: OverruleOption = None
    dry_run: DryRun = False
    fetching: Fetching = Fetching()
    encryption: Encryption = Encryption()
    group_readable: GroupReadable = False
    progress: Progress = ProgressMode.AUTO
    output: Output = Output()

    def check(self) -> None:
        """Raise UsageError for option conflicts that do not depend on the restore's target."""
        at = self.backups.at if self.log_backup.log_url is None else None
        if sum(choice is not None for choice in (self.backup, self.name, at)) > 1:
            raise UsageError("NAME, --name and --at cannot be used together; specify only one")
        check_without_log(self.damage.fill_from, self.log_backup.log_url)
        if self.directory.update and self.tables:
            raise UsageError(
                "--update and --filter cannot be used together, because a table's keys can "
                "change between backups. Restore into a new directory instead"
            )
        if self.partition and self.tidb.tidb is None:
            raise UsageError(
                "--partition restores into a new table through TiDB; specify --tidb and --rename, "
                "or use bkctl export"
            )
        if self.tidb.rename and self.tidb.tidb is None:
            raise UsageError(
                "--rename applies only to tables restored through TiDB; specify --tidb"
            )
        if self.tidb.replace and self.tidb.tidb is None:
            raise UsageError("--replace applies only to a restore through TiDB; specify --tidb")

    def request(self, ctx: typer.Context, pd: str | None) -> RestoreRequest:
        """Return the request to restore into the cluster of `pd`, or without it into --to.

        An empty `pd` stands for a cluster of which only TiDB is needed.

        Raise UsageError for options that do not fit that target. --before-drop is resolved here.
        """
        from bkctl.repository.read.chain_reader import BackupChoice
        from bkctl.restore.plan import RestoreRequest

        directory, backups, damage = self.directory, self.backups, self.damage
        exact = "--update" if directory.update else "--as-new" if self.cluster.as_new else ""
        is_explicit = damage.skip_damaged and not value_origin(ctx, "skip_damaged")
        # A configured value must not put a corrupt backup into a cluster, or replace intact data.
        skips_damaged = damage.skip_damaged if pd is None and not exact else is_explicit
        for name, parameter, value in (
            ("--skip-damaged", "skip_damaged", is_explicit),
            ("--fill-from", "fill_from", damage.fill_from),
        ):
            if exact and value:
                raise UsageError(
                    f"{name} cannot be used with {exact}, which would replace intact data with an "
                    "incomplete copy. Restore into a new directory, or into new tables with --tidb"
                ).advising(Advice("To get the readable data", {parameter: value}))
        if pd is None and directory.to is None and self.tidb.tidb is not None:
            raise UsageError(
                "--tidb also needs that cluster's PD, to load the rows; add --pd HOST:2379"
            )
        backup, cipher = self.backup or self.name, self.encryption.cipher()
        spec = backups.spec(cipher, skips_damaged=skips_damaged)
        request = RestoreRequest(
            BackupChoice(spec, backup, backups.at, backups.store_id, cipher, current_gate()),
            target=Path() if pd is not None else required("--to", directory.to),
            update=directory.update,
            tables=partition_filter(self.tables, self.partition, is_strict=self.cluster.as_new),
            fetching=self.fetching.settings(),
            allow_gaps=self.allow_gaps,
            partial=damage.partial,
            skips_damaged=skips_damaged,
            verdict=current_gate().verdict,
            tell_of_choice=warn_of_skipped,
        )
        _check_target_options(self.cluster, self.tidb, pd)
        self._warn_of_unused(ctx, pd)
        return self._before_drop(request, pd) if self.before_drop else request

    def _before_drop(self, request: RestoreRequest, pd: str | None) -> RestoreRequest:
        tls, resumes = self.tls.make() if pd else None, self.cluster.resume
        backup = before_drop(
            request.backup, request.tables, self.log_backup, pd, tls, resumes=resumes
        )
        return replace(request, backup=backup)

    def _warn_of_unused(self, ctx: typer.Context, pd: str | None) -> None:
        loading = "resume", "checkpoint_storage", "region_size"
        if pd is None:
            warn_of_unused(ctx, "in a restore into a directory", TlsOptions, *loading)
        else:
            warn_of_unused(ctx, "in a restore into a cluster", "update")
        if self.cluster.as_new:
            warn_of_unused(ctx, "with --as-new", "checkpoint_storage", "region_size")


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
    ):
        if is_given:
            raise UsageError(
                f"{option_name} applies only to a restore into a running cluster; specify "
                f"--pd instead of --to, or remove {option_name}"
            )
