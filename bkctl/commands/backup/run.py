"""Run a backup, or one store's share of a cluster backup (--part), and report the result."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import typer
from msgspec.structs import replace

from bkctl.backup.destination import check_destination, remember_destination
from bkctl.backup.incremental.early_hold import holding_gc
from bkctl.backup.pipeline import take_backup
from bkctl.backup.plaintext import check_encrypted_store
from bkctl.backup.publish.report import failed_report
from bkctl.backup.request import BackupRequest
from bkctl.commands.backup.cost import with_cost
from bkctl.commands.backup.ending import failure_of, finish_backup
from bkctl.commands.backup.log import load_report_table_names, log_ending, log_resumable
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.backup.seal import report_outcome
from bkctl.commands.framework.declare import notify
from bkctl.commands.parsing.sizes_durations import duration
from bkctl.commands.runtime.backup_reporting import OutcomeReporter
from bkctl.commands.runtime.job_count import with_job_count_notice
from bkctl.commands.runtime.signals import Stop, stop_on_signal
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import BkctlError, CancelledError, RangesFailedError, UsageError
from bkctl.process.events import Listener
from bkctl.repository.backup_dir.report import Report
from bkctl.source.locks import Timeout
from bkctl.source.workers import Executor
from bkctl.store.datadir.layout import is_encrypted
from bkctl.ui.progress.listeners import make_listener
from bkctl.ui.reports.lost_rows import damage_lines, report_document
from bkctl.ui.reports.plans import why_no_ranges
from bkctl.ui.reports.summary import print_figures, print_outcome, print_window
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.outcome import Outcome

_ROUND_WAIT = "5m"


def run_backup(
    request: BackupRequest, executor: Executor, options: BackupOptions, watch: OutcomeReporter
) -> None:
    """Take a backup, settle its outcome, and print its report."""
    with _running("backup", request, options, watch) as (listener, stop):
        report = take_backup(request, listener, stop.is_asked, executor, notify)
        report = watch.report = with_cost(report, watch.downloads.size)
    if (report.errors or report.uncovered or report.is_damaged) and not request.scope.is_raw:
        load_report_table_names(report, request.storage, request.cipher)
    status = finish_backup(
        report, request.storage, ends_by_clock=options.window.ends_by_clock
    ).status
    if options.output.json:
        print_json(report_document(report) | {"status": status})
    else:
        _print_summary(report)
    log_ending(report, salvages=request.skips_damaged)
    log_resumable(report)
    if report.status == "cancelled":
        raise CancelledError(stop.signum)
    _log_difference(report)


def run_part(
    ctx: typer.Context, options: BackupOptions, request: BackupRequest, watch: OutcomeReporter
) -> None:
    """Run `bkctl backup --part`: back up this machine's TiKV store, and print the result.

    The cluster's other stores are backed up by their own bkctl processes, usually on other
    machines. This function logs what the cluster backup still needs from them. Without an absolute
    --end-ts, the processes agree on the end timestamp and seal the backup themselves, in a round.
    """
    from bkctl.commands.backup.part_advice import recorded_arguments

    if request.read_window is not None:
        raise UsageError(
            "--part does not support table names in keys; use table IDs in --start-key and "
            "--end-key, such as t100_r500"
        )
    in_round = options.window.ends_by_clock
    if in_round and not options.parts.wait:
        options = replace(options, parts=replace(options.parts, wait=_ROUND_WAIT))
    wait = options.parts.wait
    timeout = None if wait is None else Timeout(duration("--wait", wait))
    request = replace(request, arguments=recorded_arguments(ctx, options, request))
    request = options.with_final_end(request, None)
    with holding_gc(request, watch.listener(), in_round=in_round):
        if in_round and timeout is not None:
            _run_round(request, timeout, options, watch)
        else:
            _run_share(request, timeout, options, watch)


def _run_share(
    request: BackupRequest, timeout: Timeout | None, options: BackupOptions, watch: OutcomeReporter
) -> None:
    """Back up one store of a `--part` backup without publishing it, and print the result."""
    from bkctl.backup.parts.part import take_store_backup

    with _running("part of a backup", request, options, watch) as (listener, stop):
        outcome = take_store_backup(request, listener, stop.is_asked, notify, timeout)
        report = watch.report = with_cost(outcome.report, watch.downloads.size)
    own = failure_of(report) if report.errors else Outcome(report.status)
    if has_timed_out := timeout is not None and not outcome.is_elected and not own.code:
        own = own.ending_with(RangesFailedError.exit_code)
    status = current_verdict().finish(own).status
    if options.output.json:
        print_json({**report.to_json_dict(), "status": status, "left": list(outcome.left)})
    else:
        _print_part_summary(report)
    for line in outcome.left:
        log.info("left", line)
    log_ending(report, is_part=True)
    if report.status == "cancelled":
        raise CancelledError(stop.signum)
    if has_timed_out:
        log.warning(
            "wait",
            (
                "--wait timed out: the remaining key ranges of this store cannot be backed up "
                "until the other stores have run bkctl backup --part; run it on those stores, and "
                "then repeat this command"
            ),
        )


def _run_round(
    request: BackupRequest, timeout: Timeout, options: BackupOptions, watch: OutcomeReporter
) -> None:
    """Back up one store of a `--part` backup that the stores publish themselves.

    Print the result, and exit with 0 only if the backup was published.
    """
    from bkctl.backup.parts.run_round import take_round

    with _running("part of a backup", request, options, watch) as (listener, stop):
        outcome = take_round(request, listener, timeout, stop.is_asked, notify)
        if outcome.sealing is not None:
            watch.report = outcome.sealing.report
    if outcome.sealing is not None:
        cost = None if outcome.own is None else outcome.own.report.cost
        report = replace(outcome.sealing.report, cost=cost)
        report = watch.report = with_cost(report, watch.downloads.size)
        sealing = replace(outcome.sealing, report=report)
        report_outcome(sealing, request.storage, as_json=options.output.json, ends_by_clock=True)
    else:
        assert outcome.sealed is not None
        report = outcome.sealed
        own = report if outcome.is_late or outcome.own is None else outcome.own.report
        # Other stores have taken over whatever this store failed to back up.
        own = watch.report = own if own.status == "ok" else report
        if own is not report:
            own = replace(own, confirmation=report.confirmation)
            own = watch.report = with_cost(own, watch.downloads.size)
        watch.is_skipped = outcome.is_late
        status = finish_backup(report, request.storage, ends_by_clock=True).status
        if options.output.json:
            print_json({**own.to_json_dict(), "status": status, "left": [], "sealed": True})
        elif own is not report:
            _print_part_summary(own, "and another store has sealed the backup")
        if own is not report:
            log_ending(own, is_part=True)
        if outcome.is_late:
            message = (
                f"this store came too late for backup {report.name}, which the other stores "
                "sealed without it; check this host's clock and schedule, or raise --wait"
            )
            notify(message)
        elif own is report:
            log.info("notice", f"another store has sealed backup {report.name}")
    _log_difference(report)


@contextlib.contextmanager
def _running(
    operation: str, request: BackupRequest, options: BackupOptions, watch: OutcomeReporter
) -> Iterator[tuple[Listener, Stop]]:
    """Set up progress reporting and signal handling for the backup that runs in the block.

    Yield a tuple of the progress listener and a `Stop` flag, which is set when a signal interrupts
    the backup. If the block raises BkctlError, a failure report is recorded for the user's hooks
    and the metrics file, and the error is re-raised.
    """
    started_at, db = time.time(), request.source.path
    watch.failed = lambda error: failed_report(request, error, started_at)
    log.detail(
        "starting",
        f"{operation} to {request.storage}",
        db=" ".join(str(each.path) for each in (request.source, *request.others)),
        storage=str(request.storage),
        start_ts=request.scope.start_ts,
        end_ts=request.scope.end_ts,
        incremental=request.incremental,
        resume=request.resume,
        jobs=request.jobs,
    )
    check_destination(request, notify)
    with stop_on_signal() as stop:
        try:
            # A store joins a --part backup, and so writes to it, while it is still being opened.
            if options.parts.part and request.is_plaintext_by_default and is_encrypted(db):
                check_encrypted_store(request, db)
            progress = make_listener(options.progress.value, may_retry=True)
            yield with_job_count_notice(watch.listener(progress), options.jobs), stop
            remember_destination(request)
            errors = watch.report.errors if isinstance(watch.report, Report) else ()
            progress.gave_up([(each.start_key, each.end_key) for each in errors])
        except BkctlError as e:
            # The code that raised CancelledError does not know the signal number.
            error = CancelledError(stop.signum) if isinstance(e, CancelledError) else e
            watch.report = failed_report(request, error, started_at)
            if options.output.json:
                print_json(watch.report.to_json_dict())
            raise error from None


def _log_difference(report: Report) -> None:
    if report.difference:
        log.error(
            "difference",
            f"backup {report.name} was published, but {report.difference}. The next backup will "
            "be a full one. Run bkctl doctor on the cluster; if its replicas agree, take a backup "
            "with br, and report a bug in bkctl",
        )


def _print_summary(report: Report) -> None:
    page = Page.of_stdout()
    counts = report.ranges
    print_outcome(page, report)
    print_window(page, report)
    if report.note:
        page.line(f"  chain   {report.note}")
    why = "" if counts.total or report.covered else why_no_ranges(report.skipped, report.gaps)
    page.line(
        f"  ranges  {counts.done} of {counts.total} done, {counts.failed} failed, "
        f"{counts.skipped} skipped{why}"
    )
    print_figures(page, report)
    if report.is_damaged:
        page.line(
            f"  damage  {format_count(len(report.lost), 'key range')} lost, "
            f"{len(report.uncertain):,} uncertain, listed in report.json"
        )
        for line in damage_lines(report.lost, report.uncertain):
            page.line(f"          {line}")
    if report.decided_locks:
        count = format_count(sum(lock.count for lock in report.decided_locks), "lock")
        page.line(f"  locks   {count} resolved by transaction status, listed in report.json")
        presumed = [lock for lock in report.decided_locks if lock.is_presumed]
        if committed := sum(lock.count for lock in presumed if lock.commit_ts is not None):
            count = format_count(committed, "lock")
            page.line(f"          {count} of async commits, which count as committed")
        if abandoned := sum(lock.count for lock in presumed if lock.commit_ts is None):
            count = format_count(abandoned, "lock")
            page.line(f"          {count} of abandoned transactions, which can no longer commit")


def _print_part_summary(
    report: Report, sealing: str = "not sealed yet (bkctl seal publishes the backup)"
) -> None:
    page, counts = Page.of_stdout(), report.ranges
    state = "finished" if report.status == "ok" else report.shown_status
    page.line(
        f"{page.bold(report.name)}: per-store backup of store {report.store_id} {state}, {sealing}"
    )
    page.line(f"  where   {report.storage}")
    print_window(page, report)
    page.line(
        f"  ranges  {counts.done} of this store's {counts.total} done, {counts.failed} failed"
    )
    print_figures(page, report)
