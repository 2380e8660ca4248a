"""Print the summary lines that the backup, merge and seal commands share."""

from __future__ import annotations

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import describe_ts
from bkctl.repository.backup_dir.report import Report
from bkctl.ui.terminal.human import format_count, format_duration, format_share
from bkctl.ui.terminal.output import Page


def print_outcome(page: Page, report: Report) -> None:
    """Print a backup's name, its storage URL, and whether it was published.

    A backup is published, and can be restored, once its backupmeta has been written.
    """
    state = "published" if report.is_published else "nothing is published"
    if report.status != "ok":
        state = f"{report.shown_status}, {state}"
    page.line(f"{page.bold(report.name)}: {state}")
    page.line(f"  where   {report.storage}")


def print_window(page: Page, report: Report) -> None:
    """Print a backup's time range."""
    since = f"after {describe_ts(report.start_ts)} " if report.start_ts else ""
    page.line(f"  window  {since}up to {describe_ts(report.end_ts)}")


def print_figures(page: Page, report: Report) -> None:
    """Print a backup's key count, size, duration, throughput, files and checksum."""
    rate = report.total_bytes / report.seconds if report.seconds else 0.0
    page.line(
        f"  data    {format_count(report.total_kvs, 'key')}, {format_size(report.total_bytes)} in "
        f"{format_duration(report.seconds)} ({format_size(rate)}/s)"
    )
    page.line(
        f"  files   {format_count(report.files)}, {format_size(report.size)} ({report.codec}), "
        f"crc64xor {report.crc64xor:016x}"
    )
    if (found := report.confirmation) is not None:
        of = "the chain" if report.start_ts else "the backup"
        shares = f"{format_share(found.share)} of {of}"
        if found.changes_share is not None:
            count = found.added_deletes
            added = f", {format_count(count, 'added delete')}" if count else ""
            shares = f"{format_share(found.changes_share)} of the commits{added} and {shares}"
        facts = (
            f"confirmed {shares} in {format_duration(found.seconds)}",
            f"sampled {format_count(found.sampled_pairs, 'pair')}" if found.sampled_pairs else "",
            f"{format_share(found.not_compared)} of {of} not compared"
            if found.not_compared
            else "",
            found.difference,
        )
        page.line(f"  TiKV    {'; '.join(filter(None, facts))}")
    if report.repository_bytes_read is not None:
        full = f" (the full backup has {format_size(report.cost.full_size)})" if report.cost else ""
        page.line(
            f"  read    {format_size(report.repository_bytes_read)} from the repository{full}"
        )
    if report.held_back_bytes:
        page.line(
            f"  disk    up to {format_size(report.held_back_bytes)} of files that TiKV had deleted "
            "stayed on disk during the backup"
        )
