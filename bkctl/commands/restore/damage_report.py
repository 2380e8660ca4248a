"""Report the keys that a restore lacks or that may be outdated, and how to repair the tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.commands.runtime.advice import advised_command
from bkctl.commands.runtime.findings import record_corrupt_files
from bkctl.commands.runtime.table_names import load_table_names, tables_by_key
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count
from bkctl.user_data import private, unmarked
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.repository.read.lost_keys import Loss
    from bkctl.restore.cluster.for_tidb.index_repair import RepairedTable, RepairReport
    from bkctl.restore.left_sql import LeftSql
    from bkctl.restore.plan import RestorePlan, RestoreRequest
    from bkctl.ui.terminal.output import Page
    from bkctl.verify.files.file import Finding

_MAX_SHOWN = 50

FIT_ADVICE = "bkctl.fit_advice"
"""The key in `Context.meta` of the function that fits advice to the mode of the restore."""


def warn_of_damage(request: RestoreRequest, plan: RestorePlan) -> None:
    """Warn about damaged backup files, and load the table names that describe the lost keys."""
    for message in plan.damage:
        log.warning("note", message)
    if _listed(plan):
        load_table_names(request.backup.storage, plan.chain[-1].name, request.backup.cipher)


def warn_of_gaps(request: RestoreRequest, plan: RestorePlan) -> None:
    """Warn about the requested keys that the backup chain left out or never covered."""
    from bkctl.repository.read.chain_damage import keys_of

    uncovered = plan.uncovered - keys_of(plan.losses.lost)  # Lost keys have their own list.
    if plan.holes or uncovered:
        load_table_names(request.backup.storage, plan.chain[-1].name, request.backup.cipher)
    for hole in plan.holes:
        log.warning("gaps", f"some keys are not restored: {hole}")
    if uncovered:
        message = (
            f"the backup never covered keys {uncovered}, so they are not restored; "
            "use another backup for them"
        )
        log.warning("gaps", message, gaps=len(uncovered.ranges))
    newest = plan.chain[-1]
    if request.tables is None and plan.loaded.coverage.excluded & plan.requested:
        log.info(
            "limited",
            f"backup {newest.name} has only {newest.facts.scope.describe()}; restore other tables "
            "from another backup if you need them",
        )


def report_corruption(
    request: RestoreRequest, findings: tuple[Finding, ...], **values: bool | None
) -> None:
    """Record the corruption that stopped a restore, and print the command that gets the rest.

    That command also has the option `values`.
    """
    from bkctl.restore.plan import is_in_metadata

    record_corrupt_files(request.backup.storage, ((each.file, each.what) for each in findings))
    if findings and not (request.skips_damaged or any(map(is_in_metadata, findings))):
        ctx, advice = get_current_context(), way_out(Flag.SKIP_DAMAGED)
        advice = ctx.meta[FIT_ADVICE](advice._replace(values={**advice.values, **values}))
        command = advised_command(ctx, advice)
        log.info("notice", f"the backup is corrupt. {advice.purpose}, run: {command}")


def ranges_document(plan: RestorePlan) -> dict[str, object]:
    """Return a restore's non-empty JSON fields `lost`, `uncertain` and `older`, and the gate's.

    They list the key ranges that are missing, possibly outdated, and filled in from an older
    backup. Keys whose changes a damaged log backup may lack are in both `lost` and `uncertain`.
    """
    from bkctl.repository.read.chain_damage import keys_of

    tables, listed = tables_by_key(), _listed(plan)
    lost = keys_of(plan.losses.lost)
    if of_log := [each for each in plan.lost if not lost.has(each.keys)]:
        listed["lost"] = (*listed.get("lost", ()), *of_log)
    return {
        kind: [{**tables.document(each.keys), "reason": each.reason} for each in losses]
        for kind, losses in listed.items()
    }


def print_ranges(page: Page, plan: RestorePlan) -> None:
    """Print the key ranges that are lost, possibly outdated, or taken from an older backup.

    Each range is shown with its tables and rows.
    """
    from bkctl.ui.reports.lost_rows import row_lines

    tables = tables_by_key()
    for kind, losses in _listed(plan).items():
        for each in losses[:_MAX_SHOWN]:
            page.line(f"  {kind:<7} {tables.describe_keys(each)}")
        if len(losses) > _MAX_SHOWN:
            page.line(f"  {kind:<7} {len(losses) - _MAX_SHOWN:,} more key ranges (see --json)")
        for line in row_lines((each.keys for each in losses), tables):
            page.line(f"  {kind}: {line}")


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
            "application connects, run in one session, stopping at any error:"
        )
    for each in left:
        page.line(f"  -- {each.name}")
        for query in each.duplicates_sql:
            page.line(f"  -- On 'Duplicate entry', list the conflicting rows: {query};")
        print_sql(page, each.sql)


def left_sql(report: RepairReport) -> Iterator[LeftSql]:
    """Yield the statements that repair the damaged tables."""
    from bkctl.restore.left_sql import LeftSql, Phase

    for each in report.tables:
        comment = f"Repair {each.name} before any application connects, and stop at any error"
        yield LeftSql(Phase.REPAIR, tuple(each.sql), comment)
        when = "On 'Duplicate entry', list the conflicting rows:"
        yield LeftSql(Phase.REPAIR, tuple(each.duplicates_sql), when, is_deferred=True)


def print_sql(page: Page, statements: Iterable[str]) -> None:
    """Print statements in a form that can be pasted, whatever characters their names have."""
    from bkctl.tidb.schema.repair_statements import printable_statements

    for statement in statements:
        for part in printable_statements(unmarked(statement)):
            page.line(f"  {private(part)};")


def _describe(table: RepairedTable) -> str:
    parts = list(table.notes)
    if table.removed_entries:
        parts.append(f"removed {format_count(table.removed_entries, 'dangling index key')}")
    if table.has_dangling_entries:
        parts.append("a restore that finishes removes its dangling index keys")
    elif not (table.sql or table.needs_check):
        parts.append("it needs no repair")
    return "; ".join(parts)
