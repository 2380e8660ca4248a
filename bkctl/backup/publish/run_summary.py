"""Sum up a backup's scan, together with the interrupted runs that it has resumed."""

from __future__ import annotations

from msgspec import structs

from bkctl.backup.publish.cost import explain_cost
from bkctl.backup.publish.report import make_report
from bkctl.backup.state import BackupSetup, Claimed
from bkctl.keys import KeyRange
from bkctl.regions.spans import count_completed, span_of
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
    for record in claimed.finished:
        result.files += record.files
        result.decided_locks += record.decided_locks
        if record.is_in_full:
            result.in_full.append(KeyRange(record.start_key, record.end_key))
        if record.content:
            keys = KeyRange(record.start_key, record.end_key)
            result.contents.append(ContentDigest(keys, record.content))
        if record.is_unchanged:
            result.unchanged.append(KeyRange(record.start_key, record.end_key))
    # Count the plan's ranges, each of which may have been backed up in several pieces.
    resumed = count_completed(ranges, done)
    result.done = count_completed(ranges, [*done, *map(span_of, result.done_ranges)])
    newest = (record.newest_ts for record in claimed.finished)
    result.newest_ts = max((result.newest_ts, *newest))
    report = make_report(setup, read, result, resumed)
    return structs.replace(
        report, held_back_bytes=result.held_back_bytes, cost=explain_cost(setup, result)
    )
