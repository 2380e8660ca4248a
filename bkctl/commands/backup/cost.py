"""Tell the user how much a backup has read from the repository, and why if that is much."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.codec.text.size import format_size
from bkctl.repository.backup_dir.report import Report
from bkctl.ui.terminal import log

# Less traffic than this does not need a person's attention.
_WARNED_BYTES = 1 << 20
_METADATA = (
    "the repository's metadata is large compared with the data. If this repeats, check that bkctl "
    "may write to .bkctl-cache, and use --full-every and bkctl prune"
)


def with_cost(report: Report, bytes_read: int) -> Report:
    """Return the report with the bytes read and the causes of a high cost, which are logged."""
    notes = []
    # With --part, another store may have made the comparison.
    compared = min(bytes_read, report.confirmation.bytes_read if report.confirmation else 0)
    for note, is_warning in _high_costs(report, bytes_read - compared):
        (log.warning if is_warning else log.info)("cost", note)
        notes.append(note)
    return replace(report, repository_bytes_read=bytes_read, cost_notes=tuple(notes))


def _high_costs(report: Report, bytes_read: int) -> Iterator[tuple[str, bool]]:
    """Yield each note on a high cost, and whether it needs a person."""
    cost = report.cost
    if cost is None or not cost.full_size or report.status != "ok":
        return
    metadata = _METADATA if bytes_read >= _WARNED_BYTES else ""
    for size, action, cause, is_routine in (
        (
            bytes_read,
            "read {} from the repository",
            cost.download_cause or metadata,
            cost.is_download_routine,
        ),
        (report.size, "saved key ranges in full, and has {}", cost.upload_cause, False),
    ):
        if cause and 2 * size > cost.full_size:
            amount = f"{format_size(size)} ({size / cost.full_size:.0%} of the full backup)"
            note = f"this incremental backup {action.format(amount)}, because {cause}"
            yield note, size >= _WARNED_BYTES and not is_routine
