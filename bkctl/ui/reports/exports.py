"""Format the result of `bkctl export` as text and as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import format_ts
from bkctl.ui.reports.lost_rows import damage_lines, range_documents
from bkctl.ui.reports.read_places import read_place_fields, read_place_lines
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.export.model.report import ExportReport
    from bkctl.ui.terminal.output import Page

_MAX_SHOWN = 50


def export_document(report: ExportReport) -> dict[str, object]:
    """Return the fields of `export --json` that describe the export."""
    return {
        "to": report.to,
        "end_ts": report.end_ts,
        "format": report.file_format,
        "backups": list(report.backups),
        "rows": None if report.is_planned else report.rows,
        "size": report.size,
        "tables": [
            {
                "database": private(each.database),
                "table": private(each.table),
                "rows": None if report.is_planned else each.rows,
                "files": None if report.is_planned else each.files,
                "size": each.size,
            }
            for each in report.tables
        ],
        "notes": [*report.unfinished, *map(str, report.notes), *report.remarks],
        "damaged_rows": list(report.damaged),
        **{
            kind: range_documents(ranges, report.known_tables)
            for kind, ranges in (("lost", report.lost), ("uncertain", report.uncertain))
            if ranges
        },
        "left_out_tables": [
            {
                "database": private(each.database),
                "table": private(each.table),
                "reason": each.reason,
            }
            for each in report.left_out
        ],
        "minority": list(report.minority),
        "errors": [
            {"kind": failure.kind, "message": failure.message} for failure in report.failures
        ],
        **read_place_fields(report.read_on),
        "seconds": report.seconds,
    }


def print_export(page: Page, report: ExportReport) -> None:
    """Print each exported table's row count and size, then the total rows and
    size of the export.
    """
    for each in report.tables[:_MAX_SHOWN]:
        rows = "" if report.is_planned else f"{format_count(each.rows, 'row')}, "
        page.line(f"{private(each.database)}.{private(each.table)}: {rows}{format_size(each.size)}")
    if len(report.tables) > _MAX_SHOWN:
        page.line(f"and {len(report.tables) - _MAX_SHOWN:,} more tables (see --json)")
    for line in report.damaged[:_MAX_SHOWN]:
        page.line(line if line in report.doubted else f"left out: {line}")
    if len(report.damaged) > _MAX_SHOWN:
        page.line(f"and {len(report.damaged) - _MAX_SHOWN:,} more rows (see damaged-rows.txt)")
    for line in damage_lines(report.lost, report.uncertain, report.known_tables):
        page.line(line)
    for line in report.remarks[:_MAX_SHOWN]:
        page.line(line)
    if len(report.remarks) > _MAX_SHOWN:
        page.line(f"and {len(report.remarks) - _MAX_SHOWN:,} more notes (see --json)")
    for line in read_place_lines(report.read_on):
        page.line(line)
    as_of = f"as of {format_ts(report.end_ts)}" if report.end_ts else "as of the backup"
    if report.is_planned:
        outcome = "would be exported (dry run)"
    elif report.is_whole:
        took = format_duration(report.seconds)
        outcome = f"{format_count(report.rows, 'row')}, {format_size(report.size)} in {took}"
    else:
        outcome = "incomplete; run the command again with --resume to continue the export"
    if report.left_out:
        outcome += f"; {format_count(len(report.left_out), 'table')} left out"
    if report.unfinished:
        outcome += f"; {format_count(len(report.unfinished), 'table')} still being loaded"
    page.line(f"{page.bold(report.to)}: {outcome}, {as_of}")
