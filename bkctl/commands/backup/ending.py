"""Derive how a backup, a store's part of one, or a seal ends."""

from __future__ import annotations

from typing import TYPE_CHECKING

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.commands.runtime.advice import advised_command
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import Advice, KeyIsLockedError, RangesFailedError
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice
from bkctl.verdict.outcome import DIFFERENT, Outcome

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report
    from bkctl.storage.url import StorageSpec


def finish_backup(
    report: Report, repository: StorageSpec, *, ends_by_clock: bool = False
) -> Outcome:
    """Settle the outcome of the run that has produced `report`, and return it.

    `ends_by_clock` says that the end timestamp is relative to the clock, and not one that the user
    has specified. A slow clock then costs the backup commits that the user expects in it.
    """
    from bkctl.repository.backup_dir.report import NoteKind

    if report.errors or not report.is_published:
        return current_verdict().finish(failure_of(report))
    if report.start_ts and not report.base:
        _admit_missing_base(report, repository, ends_by_clock)
    by_clock = NoteKind.LATER_COMMITS, NoteKind.LATER_WRITES
    lacks_commits = any(map(report.noted, by_clock if ends_by_clock else [NoteKind.FUTURE_END]))
    return current_verdict().finish(
        Outcome(report.status, DIFFERENT.code if report.difference else 0),
        is_partial=report.is_damaged or lacks_commits,
        has_minority=bool(report.minority),
    )


def _admit_missing_base(report: Report, repository: StorageSpec, ends_by_clock: bool) -> None:
    """Tell the verdict if a backup cannot be restored, unless it is the repository's first."""
    from bkctl.backup.plaintext import catalog_if_readable
    from bkctl.storage.url import open_storage

    with open_storage(repository) as storage:
        catalog = catalog_if_readable(storage)
    published = {e.name: e for e in catalog.backups if e.is_complete or e.damage} if catalog else {}
    own = published.pop(report.name, None)
    # It can continue a backup that it does not name, such as one of br.
    if not (catalog and own and published and (problem := catalog.chains.base_problem(own))):
        return
    ending = {e.facts.window: n for n, e in published.items() if e.facts.end_ts == report.start_ts}
    if ending and not ending.keys() & {own.facts.window, None}:
        problem += f"; {min(ending.values())} ends at --start-ts, but has another key range"
    values = {"start_ts": 0, "name": None, "resume": None}
    advice = Advice("", values | ({"end_ts": None} if ends_by_clock else {}))
    command = advised_command(get_current_context(), advice)
    how = f"run: {command}" if command else "repeat bkctl backup --part with --start-ts 0"
    why = f"{problem}. To take a full backup, {how}"
    current_verdict().admit([Notice(Kind.NO_BASE, {"backup": report.name, "why": why})])


def failure_of(report: Report) -> Outcome:
    """Return the outcome of a backup in which key ranges have failed."""
    is_only_locked = {error.kind for error in report.errors} == {KeyIsLockedError.kind}
    error = KeyIsLockedError if is_only_locked else RangesFailedError
    return Outcome(report.status, error.exit_code)
