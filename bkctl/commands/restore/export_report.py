"""Report the result of `bkctl export`: its text or JSON, its warnings and its exit code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.doctor_advice import doctor_advice
from bkctl.errors import (
    CorruptionError,
    KeyIsLockedError,
)
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.exports import export_document, print_export, without_names
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.export.model.report import ExportReport

_FAILED, _LOCKED, _DAMAGED, _MINORITY, _PARTIAL = 3, 4, 5, 7, 8
_MAX_SHOWN = 50
_SALVAGE_HINT = "use --skip-damaged to export all data that can still be read"
_EMPTY = "the export is empty: no rows exist at the selected time; check --at and --filter"


def exit_code(report: ExportReport) -> int:
    """Return the exit code of `bkctl export`: 0 if the export is complete, or the code for the kind
    of failure or missing data in `report`.
    """
    kinds = {failure.kind for failure in report.failures}
    if kinds == {KeyIsLockedError.kind}:
        return _LOCKED
    if kinds:
        return _DAMAGED if CorruptionError.kind in kinds and report.backups else _FAILED
    if report.damaged or report.left_out:
        return _PARTIAL
    return _MINORITY if report.minority else 0


def print_report(report: ExportReport, *, as_json: bool) -> None:
    """Print an export's result or plan, log its warnings, and record it for hooks and metrics."""
    if redaction.is_on():
        report = without_names(report)
    _warn(report)
    document = export_document(report)
    tasks.record_result(
        document,
        files=sum(table.files for table in report.tables),
        size=report.size,
        errors=(
            *(Failure(failure.kind, failure.message) for failure in report.failures),
            *(Failure("other", str(table)) for table in report.left_out),
        ),
    )
    if as_json:
        print_json(document)
    else:
        print_export(Page.of_stdout(), report)


def _warn(report: ExportReport) -> None:
    for note in report.notes[:_MAX_SHOWN]:
        log.warning("note", note)
    if len(report.notes) > _MAX_SHOWN:
        log.warning("note", f"and {len(report.notes) - _MAX_SHOWN:,} more notes (see --json)")
    for table in report.left_out:
        log.error("table_left_out", str(table))
    if report.minority:
        count = len(report.minority)
        log.warning(
            "minority",
            f"{count:,} {'Region' if count == 1 else 'Regions'} had no Raft quorum (a majority of "
            "voters), so acknowledged writes may be missing; export again with the cluster's "
            "other stores if you have them",
            regions=count,
        )
    reasons = dict.fromkeys((failure.kind, failure.message) for failure in report.failures)
    for kind, message in list(reasons)[:_MAX_SHOWN]:
        log.error("range_failed", f"{kind}: {message}", kind=kind)
    if len(reasons) > _MAX_SHOWN:
        log.error("range_failed", f"and {len(reasons) - _MAX_SHOWN:,} more (see --json)")
    if not report.backups and any(kind == CorruptionError.kind for kind, _ in reasons):
        log.info("notice", f"{_SALVAGE_HINT}. {doctor_advice()}")
    if report.is_whole and not report.rows and not report.left_out:
        log.warning("empty", _EMPTY)
