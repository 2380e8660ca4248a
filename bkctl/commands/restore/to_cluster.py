"""`bkctl restore --pd`: declares the options of a restore into a cluster, and reports it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import ProgressMode, only_if_given, option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.sizes_durations import size
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.restore import damage_report
from bkctl.commands.restore.reset import AsNew
from bkctl.commands.restore.sql_file import SqlFiles, save_sql
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.errors import BkctlError, UsageError
from bkctl.process import interrupts
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.keyspaces import keyspace_fields, print_keyspaces
from bkctl.ui.reports.read_places import read_place_fields, route_line
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.output import Page, print_json
from bkctl.user_data import private_key
from bkctl.verdict.notice import Message
from bkctl.verdict.outcome import DAMAGED, DIFFERENT, PLANNED, Outcome

if TYPE_CHECKING:
    from bkctl.clients.checksum import Sums
    from bkctl.restore.cluster.request import ClusterRequest
    from bkctl.restore.cluster.run import ClusterResult
    from bkctl.restore.plan import RestorePlan, RestoreRequest
    from bkctl.security import Tls
    from bkctl.verify.files.file import Finding

_MAX_SHOWN = 50


# Environment variables and configuration files name the PD of the cluster being backed up. They
# must never select it as a restore target.
Pd = Annotated[
    str | None,
    typer.Option(
        "--pd",
        metavar="HOST:PORT",
        callback=only_if_given,
        help=(
            "Restore into the running cluster with this PD address. Separate several "
            "addresses with commas. This option is read only from the command line."
        ),
    ),
]


class IntoCluster(OptionGroup, frozen=True):
    """Restore into a running cluster

    The options for restoring a backup into a running TiKV cluster.
    """

    pd: Pd = None
    as_new: AsNew = False
    into_nonempty: Annotated[
        bool,
        option(
            "--into-nonempty",
            help=(
                "With --pd, restore even if the cluster already has data in the key range, "
                "and keep that data."
            ),
        ),
    ] = False
    resume: Annotated[
        bool, option("--resume", help="With --pd or --tidb, resume an interrupted restore.")
    ] = False
    checkpoint_storage: Annotated[
        str | None,
        option(
            "--checkpoint-storage",
            metavar="URL",
            help=(
                "With --pd or --tidb, the directory or storage URL that records the progress for "
                "--resume. Another machine can resume from a shared one. Default: "
                "$XDG_STATE_HOME/bkctl."
            ),
        ),
    ] = None
    verify: Annotated[
        bool | None,
        option(
            "--verify/--no-verify",
            help=(
                "With --pd or --tidb, compare the restored data with the backup, and with --tidb "
                "also the indexes with the rows. Default: wherever no client can have written, "
                "but not the indexes of a byte-exact copy."
            ),
        ),
    ] = None
    keep_ttl: Annotated[
        bool,
        option(
            "--keep-ttl",
            help=(
                "With --pd or --tidb, restore tables with their TTL as in the backup. By default, "
                "they get TTL_ENABLE='OFF', so that TTL jobs do not delete restored rows."
            ),
        ),
    ] = False
    region_size: Annotated[
        str | None,
        option(
            "--region-size",
            metavar="SIZE",
            help="With --pd, the amount of data per new Region (default: 96MiB).",
        ),
    ] = None

    def request(self, restore_request: RestoreRequest, pd: str, tls: Tls | None) -> ClusterRequest:
        """Build the request for a restore into the running cluster whose PD address is `pd`.

        `restore_request` specifies the backup and the data to restore.
        """
        from bkctl.restore.cluster.request import DEFAULT_REGION_SIZE, ClusterRequest

        region_size = DEFAULT_REGION_SIZE
        if self.region_size:
            region_size = size("--region-size", self.region_size)
        place = None
        if self.checkpoint_storage is not None:
            place = parse_storage_option(self.checkpoint_storage)
            if place.scheme == "noop" or place.is_archive:
                raise UsageError(
                    f"--checkpoint-storage {place.display}: a checkpoint cannot be read back from "
                    "there; specify a directory, or a bucket without an archive storage class"
                )
        return ClusterRequest(
            restore_request,
            pd,
            tls,
            into_nonempty=self.into_nonempty,
            resume=self.resume,
            checkpoint_storage=place,
            read_back=self.verify,
            region_size=region_size,
            disable_ttl=not self.keep_ttl,
        )


def tell_of_cluster(message: Message) -> None:
    """Log a message of a running restore, as a warning unless it is routine."""
    log.tell(message, "cluster")


def record_restore_result(
    document: object, plan: RestorePlan, findings: Sequence[Finding], failures: Sequence[str] = ()
) -> None:
    """Record a restore's result, which hooks and the metrics file receive when the command ends.

    `document` is the command's JSON output. `findings` describe corruption in the backup, and
    `failures` are the messages of other errors.
    """
    tasks.record_result(
        document,
        name=plan.chain[-1].name,
        files=len(plan.files),
        size=plan.size,
        errors=[
            *(Failure("corruption", str(finding)) for finding in findings),
            *(Failure("other", message) for message in failures),
        ],
    )


def into_cluster(
    request: ClusterRequest, progress: ProgressMode, as_json: bool, *, dry_run: bool
) -> None:
    """Restore a backup into a running cluster, and print the result.

    With `dry_run`, the restore is only planned.
    """
    from bkctl.commands.restore import pd_settings as restore_settings
    from bkctl.restore.cluster.run import plan_into_cluster, restore_into_cluster
    from bkctl.ui.progress.transfer import TransferLine

    if dry_run:
        result = plan_into_cluster(request, tell_of_cluster)
    else:
        with closing(TransferLine(progress.value)) as line:
            result = restore_into_cluster(request, tell_of_cluster, line.show)
            interrupts.settle()
    damage_report.warn_of_damage(request.what, result.plan)
    damage_report.warn_of_gaps(request.what, result.plan)
    settings = result.settings
    failures = (
        list(restore_settings.describe_failures(settings, dry_run=dry_run)) if settings else []
    )
    left = [*damage_report.left_sql(result.repair)]
    left += (part for each in (settings.settings if settings else ()) for part in each.left_sql())
    files = SqlFiles() if dry_run else save_sql(left, result.run_id, as_json=as_json)
    fields = _document(request, result) | files.fields()
    fields["settings"] = restore_settings.build_document(settings, files.ttl) if settings else None
    document = _finish(fields, result, dry_run=dry_run)
    warn_of_skipped(result.plan.warnings)
    record_restore_result(document, result.plan, result.findings, failures)
    if as_json:
        print_json(document)
    else:
        page = Page.of_stdout()
        _print(page, request, result, dry_run=dry_run)
        if settings:
            restore_settings.print_report(page, settings, files.ttl, dry_run=dry_run)
        damage_report.print_statements(page, result.repair)
        files.print(page)
    for message in result.repair.problems:
        log.warning("note", message)
    for message in restore_settings.describe_warnings(settings, files.all) if settings else ():
        log.warning("settings", message)
    for message in failures:
        log.error("settings", message)
    if result.findings or result.differences:
        has_data = bool(result.cluster_id) or request.resume or request.into_nonempty
        damage_report.report_corruption(
            request.what, result.findings, resume=None, into_nonempty=has_data
        )
        if result.differences:
            log.error(
                "cluster",
                "the restored data differs from the backup. If other clients wrote those keys, "
                "finish with --resume --no-verify; otherwise restore into a new cluster",
            )


def _finish(
    fields: dict[str, object], result: ClusterResult, *, dry_run: bool
) -> dict[str, object]:
    if result.findings or result.differences:
        return tasks.finish(fields, DAMAGED if result.findings else DIFFERENT)
    if result.has_failed_settings:
        return tasks.finish(fields, Outcome("incomplete", BkctlError.exit_code))
    if dry_run:
        return tasks.finish(fields, PLANNED, is_partial=result.plan.is_inexact)
    needs_action = (
        result.repair.needs_action or result.missing.is_unusable or result.has_unusable_data
    )
    is_partial = result.plan.is_inexact or needs_action or result.has_late_subscriber
    return tasks.finish(fields, is_partial=is_partial)


def _document(request: ClusterRequest, result: ClusterResult) -> dict[str, object]:
    plan = result.plan
    return {
        "pd": request.pd,
        "cluster_id": result.cluster_id,
        "backups": [backup.name for backup in plan.chain],
        "mode": plan.chain[-1].facts.mode,
        "end_ts": plan.end_ts,
        "files": len(plan.files),
        "size": plan.size,
        "files_taken_up": result.taken_up,
        "regions": result.regions,
        "regions_to_split": result.borders,
        "pairs_read_back": result.pairs_read,
        "missing_system_tables": [*result.missing.absent, *result.missing.unselected],
        "queued_jobs": list(result.queued_jobs),
        "differences": [
            {
                "start_key": each.keys.start_key.hex().upper(),
                "end_key": each.keys.end_key.hex().upper(),
                "expected": _sums(each.expected),
                "found": _sums(each.found),
            }
            for each in result.differences
        ],
        "damages": [asdict(each) for each in result.findings],
        "seconds": result.seconds,
        "space": asdict(result.space) if result.space else None,
        **read_place_fields(result.route),
        **keyspace_fields(plan.keyspaces),
        **damage_report.ranges_document(plan),
        **damage_report.repair_document(result.repair),
    }


def _sums(sums: Sums) -> dict[str, int]:
    return {"kvs": sums.kvs, "bytes": sums.size, "crc64xor": sums.crc64xor}


def _print(page: Page, request: ClusterRequest, result: ClusterResult, *, dry_run: bool) -> None:
    plan = result.plan
    where = f"cluster {result.cluster_id}" if result.cluster_id else request.pd
    if result.findings:
        state = "the backup is corrupt; the data restored so far stays in the cluster"
        state = (
            "nothing was restored, because the backup is corrupt"
            if not result.cluster_id
            else state
        )
    elif dry_run:
        state = "the backup would be restored into this cluster (dry run)"
    elif result.has_failed_settings:
        state = "the data is restored, but PD did not accept all settings"
    elif result.missing.is_unusable:
        state = "the data is restored, but TiDB cannot be used without its system tables"
    else:
        state = f"restored in {format_duration(result.seconds)}"
    page.line(f"{page.bold(where)}: {state}")
    page.line(f"  from    {' → '.join(backup.name for backup in plan.chain)}")
    if plan.end_ts:
        page.line(f"  as of   {plan.end_ts} ({format_ts(plan.end_ts)})")
    print_cross_check(page)
    parts = [f"{format_count(len(plan.files))}, {format_size(plan.size)}"]
    if result.taken_up:
        parts.append(f"{format_count(result.taken_up)} of them restored by an earlier run")
    page.line(f"  files   {', '.join(parts)}")
    if result.cluster_id:
        split = "to be split" if dry_run else "split"
        more = f", {split} at {format_count(result.borders, 'key')}" if result.borders else ""
        page.line(f"  regions {result.regions:,}{more}")
        page.line(f"  {route_line(result.route)}")
    if dry_run and result.space:
        page.line(f"  space   {result.space}")
    if result.pairs_read is not None:
        equal = "different from the backup" if result.differences else "matching the backup"
        page.line(f"  read    {result.pairs_read:,} key-value pairs, {equal}")
    elif request.read_back is None and not (dry_run or result.findings):
        page.line("  read    not compared with the backup, because the cluster may have other data")
    print_keyspaces(page, plan.keyspaces)
    damage_report.print_ranges(page, plan)
    damage_report.print_tables(page, result.repair)
    lines = [str(finding) for finding in result.findings]
    for each in result.differences:
        start, end = private_key(each.keys.start_key), private_key(each.keys.end_key)
        if (each.found.kvs, each.found.size) == (each.expected.kvs, each.expected.size):
            lines.append(f"keys [{start}, {end}): the cluster has other pairs than the backup")
            continue
        lines.append(
            f"keys [{start}, {end}): the cluster has {each.found.kvs:,} key-value pairs with "
            f"{each.found.size:,} bytes, but the backup has {each.expected.kvs:,} with "
            f"{each.expected.size:,} bytes"
        )
    for line in page.limited(lines, _MAX_SHOWN):
        page.line(f"  {line}")
