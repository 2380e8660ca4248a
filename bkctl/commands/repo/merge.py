"""`bkctl merge`: merges a backup chain into one full backup as of the chain's end."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import format_ts
from bkctl.commands.framework import declare as options
from bkctl.commands.options.overrule import OverruleFindings
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.output_files import GroupReadable, SstFiles
from bkctl.commands.options.stored.repository import Backups, WaitOthers
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.backup_hosts import forget_stores, reading_hosts, typed_cluster
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.findings import record_corrupt_files
from bkctl.commands.runtime.job_count import bounded_jobs, with_job_count_notice
from bkctl.commands.runtime.signals import stop_on_signal
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.table_names import load_table_names
from bkctl.commands.runtime.verdict import current_gate
from bkctl.errors import CancelledError, RangesFailedError
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.read_places import read_place_fields, read_place_lines
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.outcome import DAMAGED, PLANNED, Outcome

if TYPE_CHECKING:
    from bkctl.maintain.merge.merge import MergeRequest, MergeResult
    from bkctl.remote.topology.executor import RemoteCluster
    from bkctl.repository.backup_dir.report import Report
    from bkctl.ui.terminal.output import Page

HELP = """\
NAME is the last backup of the chain; the default, latest, is the newest in the repository. No store
is read. The result has the same records, counts and checksum as a full backup taken at that
timestamp. Every file is verified, and the result is not published if one is corrupt. The
chain is left unchanged, but restore and later incremental backups use the merged backup. If the
chain is already a single full backup, merge does nothing and succeeds.

Use --resume to continue an interrupted merge. On the same machine, it resumes automatically.

The chain is read in place. With object storage, only the new files are kept in --work-dir, until
they are uploaded. With --topology on the command line, the hosts of that cluster do the work if
they can reach the storage.

\b
Example:
  bkctl merge --storage local:///backups
  bkctl merge 20261123T101500.000Z-incr --storage gcs://bucket/backups --dry-run

\b
Exit codes: 0 merged, dry run completed, or nothing to merge; 1 failure; 2 no
such chain, the chain cannot be merged, or invalid option; 3 some key ranges
failed, and finished ranges are kept for --resume; 5 a backup in the chain is
corrupt or known to be wrong; 6 another run holds the repository lock; 7 the
chain was taken without a Raft quorum; 8 it may have wrong data, or not be the
newest; 129/130/143 interrupted.
"""
_MAX_SHOWN = 50

Chain = Annotated[
    str | None,
    typer.Argument(
        metavar="[NAME]", help="Name of the last backup in the chain to merge (default: latest)."
    ),
]
Name = Annotated[
    str | None,
    options.option(
        "--name",
        metavar="NAME",
        help="Name of the merged backup (default: based on its timestamp).",
    ),
]
Resume = Annotated[bool, options.option("--resume", help="Resume an interrupted merge.")]


def merge(
    ctx: typer.Context,
    *,
    chain: Chain = None,
    backups: Backups,
    name: Name = None,
    resume: Resume = False,
    allow_gaps: options.AllowGaps = False,
    overrule: OverruleFindings = None,
    dry_run: options.DryRun = False,
    wait_lock: WaitOthers = None,
    files: SstFiles,
    hosts: TopologyOptions,
    jobs: options.Jobs = None,
    rate_limit: options.RateLimit = None,
    work_dir: options.WorkDir = None,
    encryption: Encryption,
    group_readable: GroupReadable = False,
    progress: options.Progress = options.ProgressMode.AUTO,
    output: Output,
) -> None:
    """Run `bkctl merge`: combine a full backup and its incremental backups into a new full backup,
    and print the result.
    """
    from bkctl.maintain.merge.merge import MergeRequest, plan_merge

    forget_stores(ctx)
    cipher = encryption.cipher()
    request = MergeRequest(
        storage=backups.spec(cipher),
        chain=chain,
        store_id=backups.store_id,
        name=name,
        sst=files.format(),
        jobs=bounded_jobs(jobs),
        resume=resume,
        rate_limit=options.parse_rate_limit(rate_limit),
        work_dir=work_dir,
        cipher=cipher,
        allow_gaps=allow_gaps,
        wait_lock=wait_lock or 0,
        gate=current_gate(),
    )
    if dry_run:
        _report_result(request, plan_merge(request), as_json=output.json)
    else:
        cluster = typed_cluster(ctx, hosts, jobs, work_dir)
        _merge(request, cluster, progress, jobs, as_json=output.json)


def _merge(
    request: MergeRequest,
    cluster: RemoteCluster | None,
    progress: options.ProgressMode,
    asked_jobs: int | None,
    *,
    as_json: bool,
) -> None:
    from bkctl.maintain.merge.merge import merge as merge_chain
    from bkctl.source.workers import backup_workers
    from bkctl.storage.url import load_backend
    from bkctl.ui.progress.listeners import make_listener

    load_backend(request.storage)
    # Report inside the block, so that a signal after publishing does not change the outcome.
    with (
        backup_workers(request.jobs, starts_now=cluster is None) as executor,
        reading_hosts(cluster, request.storage) as hosts,
        stop_on_signal() as stop,
    ):
        listener = with_job_count_notice(make_listener(progress.value), asked_jobs)
        result = merge_chain(request, listener, stop.is_asked, options.notify, executor, hosts)
        _report_result(request, result, as_json=as_json)
    if result.report is not None and result.report.status == "cancelled":
        raise CancelledError(stop.signum)


def _report_result(request: MergeRequest, result: MergeResult, *, as_json: bool) -> None:
    from bkctl.ui.progress.json_progress import log_report

    request.gate.note_choice(result.chain.warnings)
    warn_of_skipped(result.chain.warnings)
    record_corrupt_files(request.storage, _corrupt_files(result))
    if result.chain.holes or result.chain.uncovered:
        load_table_names(request.storage, result.chain.backups[-1].name, request.cipher)
    for hole in result.chain.holes:
        log.warning("gaps", f"some keys are not merged: {hole}")
    if result.chain.uncovered:
        message = (
            f"no backup in the chain covers keys {result.chain.uncovered}, so they are not merged; "
            "take a new full backup to include them"
        )
        log.warning("gaps", message, gaps=len(result.chain.uncovered.ranges))
    tasks.record_result(
        document := tasks.finish(_document(result), _own_outcome(result)),
        name=result.name,
        files=len(result.chain.files),
        size=result.chain.size,
        errors=_failures(result),
    )
    if as_json:
        print_json(document)
    else:
        _print(result)
    if result.report is not None:
        log_report(result.report)


def _corrupt_files(result: MergeResult) -> Iterator[tuple[str, str]]:
    yield from ((each.file, each.what) for each in result.chain.findings)
    errors = () if result.report is None else result.report.errors
    messages = " ".join({each.message for each in errors if each.kind == "corruption"})
    for each in result.chain.files:
        if each.planned.file.name in messages:
            yield each.planned.shown_name, "a merge found it corrupt"


def _failures(result: MergeResult) -> Iterator[Failure]:
    yield from (Failure("corruption", str(finding)) for finding in result.chain.findings)
    if result.report is not None:
        yield from (Failure(error.kind, error.message) for error in result.report.errors)


def _own_outcome(result: MergeResult) -> Outcome:
    """Return how the merge has ended. It has `nothing` to do if there is only a full backup."""
    if result.report is None:
        if result.chain.findings:
            return DAMAGED
        return PLANNED if len(result.chain.backups) > 1 else Outcome("nothing")
    kinds = {error.kind for error in result.report.errors}
    code = DAMAGED.code if "corruption" in kinds else RangesFailedError.exit_code if kinds else 0
    return Outcome(result.report.status, code)


def _document(result: MergeResult) -> dict[str, object]:
    if result.report is not None:
        return result.report.to_json_dict() | read_place_fields(result.read_on)
    chain = result.chain
    return {
        "name": result.name,
        "merged_from": list(chain.names),
        "end_ts": chain.last.facts.end_ts,
        "ranges": len(chain.ranges),
        "files": len(chain.files),
        "size": chain.size,
        "damages": list(map(asdict, chain.findings)),
    }


def _print(result: MergeResult) -> None:
    page = Page.of_stdout()
    if result.report is not None:
        _print_report(page, result.report)
        _print_lines(page, list(read_place_lines(result.read_on)))
    else:
        _print_plan(page, result)
    print_cross_check(page)


def _print_plan(page: Page, result: MergeResult) -> None:
    chain, state = result.chain, _own_outcome(result).status
    if state == "nothing":
        page.line(f"{page.bold(chain.last.name)}: is a full backup; there is nothing to merge")
        return
    if state == "damaged":
        page.line(f"{page.bold(result.name)}: not created, because the backup chain is corrupt")
        _print_lines(page, [str(finding) for finding in chain.findings])
        return
    end_ts = chain.last.facts.end_ts or 0
    page.line(f"{page.bold(result.name)}: would be created (dry run)")
    page.line(f"  from    {' → '.join(chain.names)}")
    page.line(f"  as of   {end_ts} ({format_ts(end_ts)})")
    page.line(f"  ranges  {format_count(len(chain.ranges))}")
    page.line(f"  files   {format_count(len(chain.files))}, {format_size(chain.size)}, to be read")


def _print_report(page: Page, report: Report) -> None:
    from bkctl.ui.reports.summary import print_figures, print_outcome

    counts = report.ranges
    print_outcome(page, report)
    page.line(f"  from    {' → '.join(report.merged_from)}")
    page.line(f"  as of   {report.end_ts} ({format_ts(report.end_ts)})")
    page.line(f"  ranges  {counts.done} of {counts.total} done, {counts.failed} failed")
    print_figures(page, report)
    # Ranges that share a corrupt file fail with the same message, so print it once.
    _print_lines(page, list(dict.fromkeys(error.message for error in report.errors)))


def _print_lines(page: Page, lines: list[str]) -> None:
    for line in page.limited(lines, _MAX_SHOWN):
        page.line(f"  {line}")
