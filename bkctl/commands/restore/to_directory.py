"""`bkctl restore --to`: declares the options of a restore into a directory, and reports it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import ProgressMode, notify, option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.restore.damage_report import (
    print_ranges,
    ranges_document,
    report_corruption,
    warn_of_damage,
    warn_of_gaps,
)
from bkctl.commands.restore.to_cluster import record_restore_result
from bkctl.commands.runtime.command_reporting import finish
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.table_names import load_table_names
from bkctl.process import interrupts
from bkctl.ui.reports.keyspaces import keyspace_fields, print_keyspaces
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.outcome import DAMAGED, OK, PLANNED, Outcome

if TYPE_CHECKING:
    from bkctl.restore.directory.run import RestoreResult
    from bkctl.restore.plan import RestorePlan, RestoreRequest
    from bkctl.verify.files.file import Finding

_MAX_SHOWN = 50


class IntoDirectory(OptionGroup, frozen=True):
    """Restore into a directory

    The options for restoring a backup into a standalone RocksDB directory.
    """

    to: Annotated[
        Path | None,
        option("--to", metavar="DIR", help="RocksDB directory to create from the backup."),
    ] = None
    update: Annotated[
        bool,
        option(
            "--update",
            help="Update a previously restored --to directory, downloading only missing files.",
        ),
    ] = False


def into_directory(
    request: RestoreRequest, progress: ProgressMode, as_json: bool, *, dry_run: bool
) -> None:
    """Restore a backup into a RocksDB directory, and print the result.

    With `dry_run`, the restore is only planned.
    """
    result = _plan(request, as_json) if dry_run else _restore(request, progress, as_json)
    if result.findings:
        report_corruption(request, result.findings)


def _plan(request: RestoreRequest, as_json: bool) -> RestorePlan:
    from bkctl.restore.directory.run import plan_restore

    plan = plan_restore(request)
    _warn(request, plan)
    document = _finish(request.target, plan, plan.findings, PLANNED)
    if as_json:
        print_json(document)
    else:
        page = Page.of_stdout()
        would = "would be updated" if request.update else "would be created"
        would = "is up to date" if plan.is_held else would
        page.line(f"{page.bold(str(request.target))}: {would} (dry run)")
        _print_plan(page, plan)
        _print_findings(page, plan.findings)
    return plan


def _restore(request: RestoreRequest, progress: ProgressMode, as_json: bool) -> RestoreResult:
    from bkctl.restore.directory.run import restore as restore_backup
    from bkctl.ui.progress.transfer import TransferLine

    with closing(TransferLine(progress.value)) as line:
        result = restore_backup(request, line.show, notify)
        interrupts.settle()
    _warn(request, result.plan)
    document = _finish(result.target, result.plan, result.findings, OK)
    document["how"] = {how.value: count for how, count in result.counts}
    document["seconds"] = result.seconds
    record_restore_result(document, result.plan, result.findings)
    if as_json:
        print_json(document)
    else:
        _print_result(Page.of_stdout(), result)
    return result


def _warn(request: RestoreRequest, plan: RestorePlan) -> None:
    from bkctl.keys import KeySet

    warn_of_skipped(plan.warnings)
    warn_of_damage(request, plan)
    warn_of_gaps(request, plan)
    if plan.limited_to is not None:
        load_table_names(request.backup.storage, plan.chain[-1].name, request.backup.cipher)
        keys = KeySet((plan.limited_to,))
        log.info(
            "limited",
            (
                f"backup {plan.chain[-1].name} is limited to keys {keys}, so no other keys are "
                "restored; restore them from another backup if you need them"
            ),
        )


def _finish(
    target: Path, plan: RestorePlan, findings: tuple[Finding, ...], own: Outcome
) -> dict[str, object]:
    fields = {
        **ranges_document(plan),
        **keyspace_fields(plan.keyspaces),
        "to": str(target),
        "backups": [backup.name for backup in plan.chain],
        "mode": plan.chain[-1].facts.mode,
        "end_ts": plan.end_ts,
        "holes": [str(hole) for hole in plan.holes],
        "uncovered": [keys.to_json_dict() for keys in plan.uncovered.ranges],
        "limited_to": plan.limited_to and plan.limited_to.to_json_dict(),
        "files": len(plan.files),
        "files_in_part": plan.partial,
        "files_left_out": plan.left_out,
        "size": plan.size,
        "damages": [asdict(each) for each in findings],
    }
    return finish(fields, DAMAGED if findings else own, is_partial=plan.is_inexact)


def _print_result(page: Page, result: RestoreResult) -> None:
    if result.findings:
        page.line(f"{page.bold(str(result.target))}: not created, because the backup is corrupt")
        _print_findings(page, result.findings)
        return
    done = f"restored in {format_duration(result.seconds)}"
    page.line(f"{page.bold(str(result.target))}: {'up to date' if result.plan.is_held else done}")
    _print_plan(page, result.plan)
    methods = ", ".join(
        f"{format_count(count)} {how.value}" for how, count in result.counts if count
    )
    if methods:
        page.line(f"  how     {methods}")
    page.line("  use     read this directory with any RocksDB tool; TiKV cannot start on it")


def _print_plan(page: Page, plan: RestorePlan) -> None:
    page.line(f"  from    {' → '.join(backup.name for backup in plan.chain)}")
    if plan.end_ts:
        page.line(f"  as of   {plan.end_ts} ({format_ts(plan.end_ts)})")
    print_cross_check(page)
    parts = [f"{format_count(len(plan.files))}, {format_size(plan.size)}"]
    if plan.partial:
        parts.append(f"{format_count(plan.partial)} of them cut to the needed keys")
    if plan.left_out:
        parts.append(f"{format_count(plan.left_out)} skipped")
    page.line(f"  files   {', '.join(parts)}")
    print_keyspaces(page, plan.keyspaces)
    print_ranges(page, plan)


def _print_findings(page: Page, findings: tuple[Finding, ...]) -> None:
    for finding in page.limited(findings, _MAX_SHOWN):
        page.line(f"  {finding}")
