"""Scan the unfinished ranges of a plan, with every remedy for those that fail."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from bkctl.errors import LowSpaceError, ReaderLostError
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import Span, keys_span, span_of, subtract_spans
from bkctl.source.dispatch.coalesce_ranges import members_of
from bkctl.source.dispatch.needed_files import NeededFiles
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.plan.damaged_store import hide
from bkctl.source.results import RunResult
from bkctl.source.scan.range_sizes import balance_ranges, size_estimator, with_file_sections
from bkctl.source.scan.retry.by_cause import remedies_for
from bkctl.source.scan.retry.loop import retry_failures
from bkctl.source.scan.retry.new_snapshots import Rescan, minority_keys
from bkctl.source.scan.retry.omission import omit_unreadable_keys
from bkctl.source.scan.retry.other_replicas import other_replicas
from bkctl.source.scan.retry.released_files import released_before
from bkctl.source.scan.snapshots import build_task, prepare_lock_resolution, scan_once
from bkctl.source.worker.messages import ScanTask

# The number of segments that the ranges share, which bounds the report's size.
_SEGMENTS = 1 << 15


def scan_plan(
    reading: Reading,
    read: ReadPlan,
    output: ScanOutput,
    finished: Iterable[Span],
    context: RunContext,
    *,
    renews: bool = True,
) -> RunResult:
    """Scan the ranges of the plan `read` into `output`, and return the files and the failures.

    `finished` are the keys that an interrupted run has already written, which are skipped. With
    `renews`, new store snapshots are taken if low disk space ends the current ones. Without it, the
    affected ranges fail.

    Every range is scanned once. One that fails is then read from another replica, or from new
    snapshots by the first remedy that applies: for released files, a lost host, a transaction lock
    (after waiting for it) or corruption.
    """
    scope = reading.scope
    with output.staging(reading.request.source.work_dir) as staging:
        task = build_task(reading, read, output, staging)
        left = subtract_spans(read.ranges, finished)
        read = with_file_sections(read, reading, task, context)
        ranges = balance_ranges(left, read, reading, task, context)
        count = max(1, len(ranges), len(read.plan.ranges))
        task = replace(task, most_segments=max(1, _SEGMENTS // count))
        lost = [keys_span(each.keys, scope.has_plain_keys) for each in read.lost]
        if lost:
            task = replace(task, hidden=hide(lost, reading, context.executor))
        result, task = _scan_first(reading, task, ranges, context, read)
        again = partial(scan_once, reading, task, context=context)
        result = retry_failures(result, other_replicas(read.current, again))
        rescan = Rescan(reading, task, context, read.doubtful, minority_keys(read))
        remedies = remedies_for(rescan, is_salvaged=bool(read.current), renews=renews)
        result = retry_failures(result, remedies)
        if reading.may_omit:
            result = omit_unreadable_keys(result, reading, task, read, context)
    result.failures += read.refused
    return result


def _scan_first(
    reading: Reading,
    task: ScanTask,
    ranges: Sequence[BackupRange],
    context: RunContext,
    read: ReadPlan,
) -> tuple[RunResult, ScanTask]:
    """Scan `ranges` once; return the result, and `task` as prepared for resolving their locks."""
    try:
        task = prepare_lock_resolution(reading, task, ranges, context, read)
    except ReaderLostError as e:
        # The lost store may hold the primary key of a lock in any range.
        context.notify(
            f"{e}; bkctl opens the stores again and reads all ranges from them. Check the host for "
            "crashes and for lack of memory"
        )
        NeededFiles(reading.stores.sources, task, ()).update()
        planned = sorted((member for each in ranges for member in members_of(each)), key=span_of)
        result = Rescan(reading, task, context, read.doubtful, minority_keys(read))(planned)
        return replace(result, has_losses=True), task
    except LowSpaceError as e:
        NeededFiles(reading.stores.sources, task, ()).update()
        return released_before(ranges, e), task
    return scan_once(reading, task, ranges, context, size_estimator(read)), task
