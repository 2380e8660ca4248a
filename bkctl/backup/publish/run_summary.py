"""Sum up a backup's scan, together with the interrupted runs that it has resumed."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import structs

from bkctl.backup.publish.cost import explain_cost
from bkctl.backup.publish.report import make_report
from bkctl.backup.state import BackupSetup, Claimed
from bkctl.keys import KeyRange
from bkctl.regions.spans import count_completed, span_of
from bkctl.repository.backup_dir.checkpoint import FinishedRange
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.source.model.context import ReadPlan
from bkctl.source.results import RunResult


def summarize_run(
    setup: BackupSetup, read: ReadPlan, claimed: Claimed, result: RunResult
) -> Report:
    """Build a backup's report, counting both this run and any interrupted runs that it resumed.

    `result` holds the files and failures of this run. It is modified: the work that the interrupted
    runs finished (`claimed.finished`) is added to it.
    """
    ranges, done = read.plan.ranges, claimed.spans(setup.scope.has_plain_keys)
    add_finished(result, claimed.finished)
    # Count the plan's ranges, each of which may have been backed up in several pieces.
    resumed = count_completed(ranges, done)
    result.done = count_completed(ranges, [*done, *map(span_of, result.done_ranges)])
    report = make_report(setup, read, result, resumed)
    return structs.replace(
        report, held_back_bytes=result.held_back_bytes, cost=explain_cost(setup, result)
    )


def add_finished(result: RunResult, records: Iterable[FinishedRange]) -> None:
    """Add the files and findings of the checkpoints `records` to `result`."""
    for record in records:
        keys = KeyRange(record.start_key, record.end_key)
        result.files += record.files
        result.decided_locks += record.decided_locks
        result.newest_ts = max(result.newest_ts, record.newest_ts)
        if record.is_in_full:
            result.in_full.append(keys)
        if record.is_compared:
            result.compared.append(keys)
        if record.content:
            result.contents.append(ContentDigest(keys, record.content))
        if record.is_unchanged:
            result.unchanged.append(keys)
