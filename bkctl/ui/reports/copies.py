"""Format the result of `bkctl copy` as text and as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.maintain.copy.copy import Copied, CopyResult, CopyState
from bkctl.ui.terminal.human import format_count, format_duration

if TYPE_CHECKING:
    from bkctl.maintain.copy.plan import CopyRequest
    from bkctl.ui.terminal.output import Page

_MAX_FINDINGS = 20
_WORDS = {CopyState.PRESENT: "already present", CopyState.PLANNED: "would be copied"}


def copy_document(request: CopyRequest, result: CopyResult) -> dict[str, object]:
    """Return the fields of `copy --json` that describe the copy."""
    return {
        "from": str(request.source),
        "to": str(request.target),
        "backups": [
            {
                "name": backup.name,
                "state": backup.state.value,
                "files": backup.files,
                "size": backup.size,
                "kept_files": backup.kept,
                "why": backup.why or None,
                "damages": list(map(asdict, backup.findings)),
            }
            for backup in result.backups
        ],
        "seconds": result.seconds,
    }


def print_copies(page: Page, request: CopyRequest, result: CopyResult) -> None:
    """Print the result of `bkctl copy` for each backup, then the number and
    size of those copied.
    """
    for backup in result.backups:
        _print_one(page, backup)
    copied = [backup for backup in result.backups if backup.state is CopyState.COPIED]
    present = sum(backup.state is CopyState.PRESENT for backup in result.backups)
    size = format_size(sum(backup.size for backup in copied))
    planned = sum(backup.state is CopyState.PLANNED for backup in result.backups)
    if planned:
        outcome = f"{format_count(planned, 'backup')} would be copied (dry run)"
    else:
        took = format_duration(result.seconds)
        outcome = f"{format_count(len(copied), 'backup')} copied, {size} in {took}"
    page.line(f"{page.bold(str(request.target))}: {outcome}; {present} already present")


def _print_one(page: Page, backup: Copied) -> None:
    what = _WORDS.get(backup.state, backup.state.value)
    if backup.state in (CopyState.COPIED, CopyState.PLANNED):
        what += f", {format_count(backup.files, 'file')}, {format_size(backup.size)}"
    if backup.kept:
        what += f", {format_count(backup.kept)} of them from an earlier copy"
    page.line(f"{backup.name}: {what}{f': {backup.why}' if backup.why else ''}")
    for finding in page.limited(backup.findings, _MAX_FINDINGS):
        page.line(f"  {finding}")
