"""Tell the user how much a backup has read from the repository, and why if that is much."""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.repository.backup_dir.report import Report
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_size

# Less traffic than this is explained, but does not need a person's attention.
_WARNED_BYTES = 1 << 20


def cost_fields(report: Report, bytes_read: int) -> dict[str, object]:
    """Return the fields that `backup --json` adds to the report."""
    notes = [note for _, note in _high_costs(report, bytes_read)]
    return {"repository_bytes_read": bytes_read, **({"cost_notes": notes} if notes else {})}


def cost_line(report: Report, bytes_read: int) -> str:
    """Return the summary's line about the bytes that were read from the repository."""
    line = f"  read    {format_size(bytes_read)} from the repository"
    if report.cost is not None and report.cost.full_size:
        line += f" (the full backup has {format_size(report.cost.full_size)})"
    return line


def log_high_costs(report: Report, bytes_read: int) -> None:
    """Explain downloads or uploads of more than half of a full backup."""
    for size, note in _high_costs(report, bytes_read):
        (log.warning if size >= _WARNED_BYTES else log.info)("cost", note)


def _high_costs(report: Report, bytes_read: int) -> Iterator[tuple[int, str]]:
    cost = report.cost
    if cost is None or not cost.full_size or report.status != "ok":
        return
    for size, action, cause in (
        (bytes_read, "read {} from the repository", cost.download_cause),
        (report.size, "saved key ranges in full, and has {}", cost.upload_cause),
    ):
        if cause and 2 * size > cost.full_size:
            amount = f"{format_size(size)} ({size / cost.full_size:.0%} of the full backup)"
            yield size, f"this incremental backup {action.format(amount)}, because {cause}"
