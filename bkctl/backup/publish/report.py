"""Build a backup's report from the results of a run."""

from __future__ import annotations

import functools
import time
from operator import xor

from msgspec import structs

from bkctl.backup.incremental.content_digests import since_base
from bkctl.backup.incremental.lineage import capture_lineage
from bkctl.backup.request import BackupRequest
from bkctl.backup.state import BackupSetup
from bkctl.codec.text.json_text import MAX_ENTRIES
from bkctl.errors import BkctlError, CancelledError, UsageError
from bkctl.mvcc.format.lock_summary import summarize_locks
from bkctl.regions.plan import to_raw_key
from bkctl.regions.spans import find_containing_range, span_of
from bkctl.repository.backup_dir.report import (
    KeyRange,
    RangeCounts,
    RangeError,
    Report,
    StoreLineage,
)
from bkctl.repository.backupmeta.covered_keys import ContentDigest, without_lost_keys
from bkctl.repository.backupmeta.names import default_backup_name
from bkctl.repository.catalog.chain_coverage import taken_in_full
from bkctl.source.model.context import ReadPlan
from bkctl.source.outcome import failures_to_errors, outcome_of, refusal_outcome
from bkctl.source.planning_steps import (
    absent_store_warnings,
    describe_hung_stores,
    describe_stopped_stores,
    outage_of_stores,
)
from bkctl.source.prover import proof_notes
from bkctl.source.recovery_point import has_last_writes, with_recovery_points
from bkctl.source.results import RunResult
from bkctl.store.open_store import Source


def make_report(setup: BackupSetup, read: ReadPlan, result: RunResult, resumed: int) -> Report:
    """Build the report of a backup: its status, key ranges, statistics and errors.

    `read` is the backup's plan, and `result` holds the files written and the failures. `resumed` is
    the number of key ranges finished before the backup was resumed. Ranges are counted as planned,
    even if they were backed up in several pieces.
    """
    request, scope, plan = setup.request, setup.scope, read.plan
    failed_in = [
        find_containing_range(span_of(f.backup_range), plan.ranges) for f in result.failures
    ]
    failed = len({span_of(planned) for planned in failed_in if planned is not None})
    done = result.done
    outcome = outcome_of(setup, read, result)
    is_partial = bool(outcome.lost or outcome.uncertain) and status_of(result) == "ok"
    if is_partial:
        done = len(plan.ranges)  # finished, except for the lost keys
    covered = since_base(
        without_lost_keys(read.cover.covered, result.lost), result.unchanged, scope.start_ts
    )
    covered = taken_in_full(covered, result.in_full)
    covered = with_recovery_points(covered, setup, read, result.newest_ts)
    complete_through = setup.base.through.after(covered).least(scope.asked)
    report = Report(
        name=setup.name,
        status="partial" if is_partial else status_of(result),
        mode=scope.mode,
        start_ts=scope.start_ts,
        end_ts=scope.end_ts,
        store_id=setup.store_id,
        cluster_id=setup.stores.ident.cluster_id,
        ranges=RangeCounts(len(plan.ranges), done, failed, len(plan.skipped)),
        storage=str(request.storage),
        codec=request.sst.compression.codec,
        started_at=setup.start_time,
        resumed=resumed,
        base=setup.base.name,
        base_end_ts=setup.base.start_ts if setup.base.name else 0,
        base_sha256=setup.base.sha256,
        note=setup.base.note,
        filter=request.filter_rules,
        covered=covered,
        contents=_contents(setup, result),
        complete_through=complete_through,
        stopped=bool(complete_through) and has_last_writes(setup, read, result.newest_ts),
        lost=outcome.lost,
        uncertain=outcome.uncertain,
        repairs=outcome.repairs,
        uncovered=outcome.uncovered,
        replicas=read.replicas,
        notes=(
            *outcome.notes,
            *proof_notes(setup.stores.sources, setup.request.source.prover),
            *(() if setup.request.replicas is None else setup.request.replicas.notes),
        ),
        minority=outcome.minority,
        skipped=plan.skipped,
        gaps=tuple(
            KeyRange(
                to_raw_key(gap.start_key, scope.has_plain_keys),
                to_raw_key(gap.end_key, scope.has_plain_keys),
            )
            for gap in plan.gaps
        ),
    )
    return with_statistics(report, result)


def require_report_fits(read: ReadPlan) -> None:
    """Raise UsageError if the report of this plan could have more entries than its reader takes.

    Each range can have a digest, beside the entry of its replica.
    """
    count = len(read.plan.ranges) + len(read.replicas) + len(read.plan.skipped)
    if count > MAX_ENTRIES:
        raise UsageError(
            f"cannot back up {len(read.plan.ranges):,} key ranges at once: the report could have "
            f"{count:,} entries, and the limit is {MAX_ENTRIES:,}. Divide the backup with "
            "--filter, or with --start-key and --end-key"
        )


def describe_store_problems(setup: BackupSetup) -> tuple[str, ...]:
    """Return warnings about the stores that are missing, stopped or hung."""
    is_live = {source.ident.store_id: source.is_live for source in setup.stores.sources}
    warnings = *absent_store_warnings(setup.stores), *describe_stopped_stores(is_live)
    request = setup.request
    warnings += describe_hung_stores(is_live, request.cluster)
    # With PD, the command has said it before it opened the stores.
    is_news = not (request.cluster or request.skips_damaged or setup.scope.is_raw)
    outage = outage_of_stores(setup.stores) if is_news else None
    return warnings if outage is None else (*warnings, outage.advice)


def _contents(setup: BackupSetup, result: RunResult) -> tuple[ContentDigest, ...]:
    """Return a digest of the data in each backed-up key range, to be recorded with the backup.

    The next incremental backup uses the digests to recognize unchanged ranges. The result is empty
    for a RawKV backup, which records a digest with each file instead.
    """
    if setup.scope.is_raw:
        return ()
    return tuple(sorted(result.contents, key=lambda each: each.keys.start_key))


def capture_lineages(setup: BackupSetup) -> tuple[StoreLineage, ...]:
    """Record the current RocksDB state of each store, for the next incremental backup.

    That backup compares the state with the store to determine what was written in between.
    """
    if setup.scope.is_raw:
        return ()
    is_running = any(source.is_live for source in setup.stores.sources)
    return tuple(
        StoreLineage(
            source.ident.store_id,
            capture_lineage(source) if isinstance(source, Source) else source.lineage,
            was_down=is_running and not source.is_live,
        )
        for source in setup.stores.sources
    )


def refusal_report(setup: BackupSetup, read: ReadPlan) -> Report:
    """Build the failure report of a backup that was rejected before any data was read.

    This happens if some of the requested keys are in no Region that can be read from the stores.
    """
    report = make_report(setup, read, RunResult(failures=list(read.refused)), 0)
    return structs.replace(report, status="failed", errors=refusal_outcome(setup, read).errors)


def status_of(result: RunResult) -> str:
    """Return the report status for a run: `ok`, `partial`, `failed` or `cancelled`."""
    if result.cancelled:
        return "cancelled"
    if result.failures:
        return "partial" if result.done else "failed"
    return "ok"


def with_statistics(report: Report, result: RunResult) -> Report:
    """Return the report with the run's file totals, errors, resolved locks and elapsed time."""
    return structs.replace(
        report,
        files=len(result.files),
        total_kvs=sum(file.total_kvs for file in result.files),
        total_bytes=sum(file.total_bytes for file in result.files),
        crc64xor=functools.reduce(xor, (file.crc64xor for file in result.files), 0),
        size=sum(file.size for file in result.files),
        seconds=round(time.time() - report.started_at, 3),
        errors=failures_to_errors(result.failures),
        decided_locks=tuple(summarize_locks(result.decided_locks)),
    )


def failed_report(request: BackupRequest, error: BkctlError, start_time: float) -> Report:
    """Build a report with only `error`, for a run that failed before it produced a report."""
    scope = request.scope
    return Report(
        name=request.name or default_backup_name(scope.end_ts, scope.kind),
        status="cancelled" if isinstance(error, CancelledError) else "failed",
        mode=scope.mode,
        start_ts=scope.start_ts,
        end_ts=scope.end_ts,
        store_id=request.store_id or 0,
        seconds=round(time.time() - start_time, 3),
        errors=(RangeError(0, scope.start_key, scope.end_key, error.kind, str(error)),),
        storage=str(request.storage),
        codec=request.sst.compression.codec,
        started_at=start_time,
    )
