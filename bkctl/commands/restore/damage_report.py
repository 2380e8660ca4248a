"""Report the lost, uncertain and older keys of a restore, and the repair of its tables."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.commands.runtime.table_names import load_table_names, tables_by_key
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count

if TYPE_CHECKING:
    from bkctl.maintain.check.file import Finding
    from bkctl.repository.read.lost_keys import Loss
    from bkctl.restore.cluster.index_repair import RepairedTable, RepairReport
    from bkctl.restore.plan import RestorePlan, RestoreRequest
    from bkctl.ui.terminal.output import Page

_MAX_SHOWN = 50


def warn_of_damage(request: RestoreRequest, plan: RestorePlan) -> None:
    """Warn about damaged backup files, and load the table names that describe the lost keys."""
    for message in plan.damage:
        log.warning("note", message)
    if _listed(plan):
        load_table_names(request.storage, plan.chain[-1].name, request.cipher)


def advise_skip_damaged(request: RestoreRequest, findings: tuple[Finding, ...]) -> None:
    """Name `--skip-damaged` if it would get past the corruption that stopped the restore."""
    from bkctl.repository.read.lost_keys import SKIP_DAMAGED_ADVICE
    from bkctl.restore.plan import is_in_metadata

    if findings and not (request.skips_damaged or any(map(is_in_metadata, findings))):
        first = "restore into a new directory without --update, and " if request.update else ""
        log.info("notice", f"the backup is corrupt; {first}{SKIP_DAMAGED_ADVICE}")


def ranges_document(plan: RestorePlan) -> dict[str, object]:
    """Return the JSON fields `lost`, `uncertain` and `older`, those that are not empty."""
    tables = tables_by_key()
    return {
        kind: [{**tables.document(each.keys), "reason": each.reason} for each in losses]
        for kind, losses in _listed(plan).items()
    }


def print_ranges(page: Page, plan: RestorePlan) -> None:
    """Print the lost, uncertain and older key ranges, with their tables and rows."""
    tables = tables_by_key()
    for kind, losses in _listed(plan).items():
        for each in losses[:_MAX_SHOWN]:
            page.line(f"  {kind:<7} {tables.describe(each)}")
        if len(losses) > _MAX_SHOWN:
            page.line(f"  {kind:<7} {len(losses) - _MAX_SHOWN:,} more key ranges (see --json)")


def _listed(plan: RestorePlan) -> dict[str, tuple[Loss, ...]]:
    damage = plan.listed_damage
    kinds = {"lost": damage.lost, "uncertain": damage.uncertain, "older": damage.older}
    return {kind: losses for kind, losses in kinds.items() if losses}


def repair_document(report: RepairReport) -> dict[str, object]:
    """Return the JSON fields about the damaged tables of a restore into a cluster."""
    return {
        "damaged_tables": [
            {
                "name": each.name,
                "notes": list(each.notes),
                "removed_index_entries": each.removed_entries,
                "sql": list(each.sql),
                "duplicates_sql": list(each.duplicates_sql),
            }
            for each in report.tables
        ],
        "problems": list(report.problems),
    }


def print_tables(page: Page, report: RepairReport) -> None:
    """Print what is wrong with each damaged table."""
    for each in report.tables:
        page.line(f"  damaged {each.name}: {_describe(each)}")


def print_statements(page: Page, report: RepairReport) -> None:
    """Print all statements that the user must run to repair the damaged tables."""
    if left := [each for each in report.tables if each.sql]:
        page.line("")
        page.line(
            "These tables give wrong answers until they are repaired. Start TiDB, and before any "
            "application connects, run in one session:"
        )
    for each in left:
        page.line(f"  -- {each.name}")
        for query in each.duplicates_sql:
            page.line(f"  -- On 'Duplicate entry', list the conflicting rows: {query};")
        for statement in each.sql:
            page.line(f"  {statement};")


def _describe(table: RepairedTable) -> str:
    parts = list(table.notes)
    if table.removed_entries:
        parts.append(f"removed {format_count(table.removed_entries, 'dangling index key')}")
    if not table.sql:
        parts.append("it needs no repair")
    return "; ".join(parts)
