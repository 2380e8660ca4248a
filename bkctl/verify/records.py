"""Turn the result of a verification into the repository's records of checks."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from bkctl.keys import ALL_KEYS, KeyRange
from bkctl.pitr.replay.comparing.comparison_record import write_record
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.catalog.logs.log_backup import METADATA_FOLDER
from bkctl.repository.catalog.logs.log_comparisons import (
    Extent,
    LastComparison,
    write_last_comparison,
)
from bkctl.verify.level import Level
from bkctl.verify.result import Verification

_LEVELS = [level.value for level in Level]


def record_backup(records: CheckRecords, backup: BackupSummary, found: Verification) -> None:
    """Save the result `found` of verifying `backup` in the repository's records of checks.

    The summary `backup` must have been read before the verification started.
    """
    if found.is_removed:
        return
    records.update(backup.subject, (), former=backup.former_subjects)
    record_files(records, backup.subject, backup.findings, found)
    denial = next((each.message for each in found.errors if each.is_denied), "")
    if denial or not (found.errors or found.part_read or found.level is Level.SIZE):
        _record_count(records, backup, FindingKind.ACCESS, bool(denial), denial)
    # An incomplete check clears no difference, but those that it has found are true.
    if found.differences is not None and not found.damages:
        count, is_whole = found.differences.total, not (found.errors or found.differences.since)
        if count or is_whole:
            message = f"it differs from the stores (keys: {count:,})"
            # Keys would reveal an encrypted backup's data.
            is_limited = found.differences.keys and is_whole and backup.facts.mode == "txn"
            keys = found.differences.keys if is_limited and not backup.facts.key_check else ALL_KEYS
            _record_count(records, backup, FindingKind.STORE, count, message, keys=keys.span)
    if found.damages or found.errors:
        return
    if found.rows is not None and (found.rows.findings or found.level is Level.ROWS):
        count = found.rows.findings
        message = f"rows, indexes or ID counters are inconsistent (findings: {count:,})"
        _record_count(records, backup, FindingKind.ROWS, count, message)
    if found.replicas is not None and backup.facts.cluster_id:
        is_encrypted = bool(backup.facts.key_check)
        found.replicas.record(records, backup.facts.cluster_id, hides_keys=is_encrypted)


def record_comparisons(records: CheckRecords, catalog: Catalog, found: Verification) -> None:
    """Record each comparison of a log with a later backup, under that backup."""
    for each in found.log.comparisons:
        if each.later is not None and (each.findings or each.is_complete):
            message = f"the log backup does not lead to its data from {each.base}"
            later = catalog.chains.look_up(each.later)
            _record_count(
                records,
                later,
                FindingKind.LOG,
                len(each.findings),
                message,
                is_undecided=each.is_undecided,
            )
            if each.record is not None:
                write_record(records, later, each.record)


def record_files(
    records: CheckRecords, subject: str, before: Sequence[OpenFinding], found: Verification
) -> None:
    """Save in the repository which files of the backup or log backup `subject` are corrupt.

    `before` has the earlier findings, which are cleared if the verification `found` has disproved
    them. If all files were checked and are valid, a passed check is recorded, but not for a log
    whose comparison is incomplete, or that has a sign of lost files.
    """
    log = found.log
    records.update(subject, found.to_record, list(_checked_again(before, found)))
    if log.extent is not None and log.times is not None:
        ends = (each.end_ts for each in log.comparisons if each.later and each.is_complete)
        end_ts = 0 if found.errors else max(ends, default=0)  # The next run repeats a failed one.
        done = {ts for ts, is_done in log.due.items() if is_done and not found.errors}
        last = LastComparison(log.extent, round(time.time(), 3), end_ts, tuple(log.due))
        write_last_comparison(records, subject, last, done, log.times.start_ts)
    is_open = log.extent is Extent.INCOMPLETE or log.has_overruled_sign
    if not (found.to_record or found.errors or found.part_read or is_open):
        level = Level.DEEP if found.level is Level.ROWS and found.status != "ok" else found.level
        records.add_pass(subject, level.value, time.time())


def _checked_again(before: Sequence[OpenFinding], found: Verification) -> Iterator[OpenFinding]:
    levels, subset = _LEVELS[: _LEVELS.index(found.level.value) + 1], found.part_read
    for each in () if found.errors else before:
        was_read = subset is None or each.file in subset.names or each.level == Level.SIZE.value
        needs_key = found.log.lacks_key and each.level != Level.SIZE.value
        if each.file == METADATA_FOLDER and (needs_key or found.log.has_overruled_sign):
            continue  # It is a sign of lost files.
        if each.kind is FindingKind.FILES and each.level in levels and was_read:
            yield each


def _record_count(
    records: CheckRecords,
    backup: BackupSummary,
    kind: FindingKind,
    count: int,
    message: str,
    *,
    keys: KeyRange = ALL_KEYS.span,
    is_undecided: bool = False,
) -> None:
    before = [each for each in backup.findings if each.kind is kind]
    found = (
        [OpenFinding(kind, message, time.time(), keys=keys, is_undecided=is_undecided)]
        if count
        else []
    )
    records.update(backup.subject, found, before, backup.former_subjects)
