"""Derive how a backup, a store's part of one, or a seal ends."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import KeyIsLockedError, RangesFailedError
from bkctl.verdict.outcome import DIFFERENT, Outcome

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report


def finish_backup(report: Report, *, ends_by_clock: bool = False) -> Outcome:
    """Settle the outcome of the run that has produced `report`, and return it.

    `ends_by_clock` says that the end timestamp is relative to the clock, and not one that the user
    has specified. A slow clock then costs the backup commits that the user expects in it.
    """
    from bkctl.repository.backup_dir.report import NoteKind

    if report.errors or not report.is_published:
        return current_verdict().finish(failure_of(report))
    by_clock = NoteKind.LATER_COMMITS, NoteKind.LATER_WRITES
    lacks_commits = any(map(report.noted, by_clock if ends_by_clock else [NoteKind.FUTURE_END]))
    return current_verdict().finish(
        Outcome(report.status, DIFFERENT.code if report.difference else 0),
        is_partial=report.is_damaged or lacks_commits,
        has_minority=bool(report.minority),
    )


def failure_of(report: Report) -> Outcome:
    """Return the outcome of a backup in which key ranges have failed."""
    is_only_locked = {error.kind for error in report.errors} == {KeyIsLockedError.kind}
    error = KeyIsLockedError if is_only_locked else RangesFailedError
    return Outcome(report.status, error.exit_code)
