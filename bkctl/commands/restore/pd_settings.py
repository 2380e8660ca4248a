"""Report what `bkctl restore --pd` did with TiDB settings, and what the user still has to do.

The settings include placement policies, resource groups, TiFlash replicas and table TTL.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from bkctl.restore.cluster.for_tidb.pd_settings import (
    Setting,
    SettingKind,
    SettingsReport,
    SettingStatus,
)
from bkctl.ui.terminal.output import Page
from bkctl.user_data import private

_MAX_NAMES = 10
_MAX_TTL_STATEMENTS = 50
_ENABLE_TTL = "When TTL jobs may delete expired rows again, run:"
_LABELS = {
    SettingKind.RESOURCE_GROUP: "resource group",
    SettingKind.PLACEMENT_POLICY: "placement policy",
    SettingKind.TIFLASH_REPLICA: "TiFlash replica",
    SettingKind.TABLE_ATTRIBUTES: "attributes",
    SettingKind.AFFINITY: "AFFINITY",
    SettingKind.CLUSTER_ID: "cluster_id row",
}
_NOT_IN_BACKUPS = (
    "Backups do not contain PD's configuration, rules created with pd-ctl, or policies set with "
    "ALTER RANGE. If the source cluster had any, set them again."
)


def describe_failures(report: SettingsReport, *, dry_run: bool) -> Iterator[str]:
    """Yield an error message for each TiDB setting that could not be restored to PD.

    Examples of such settings are placement policies and resource groups.
    """
    for each in report.select(SettingStatus.FAILED):
        remedy = "" if dry_run else " Before you start TiDB, repeat the command with --resume."
        yield (
            f"cannot restore the {_LABELS[each.kind]} {private(each.name)} to PD: "
            f"{each.reason}.{remedy}"
        )


def describe_warnings(report: SettingsReport, sql_file: Path | None = None) -> Iterator[str]:
    """Yield warnings about TiDB settings to check after a restore, such as TiFlash replicas.

    Settings that PD rejected are reported by `describe_failures` instead.
    """
    yield from report.problems
    place = sql_file or "this command's output"
    for kind, label in _LABELS.items():
        if manual := report.select(SettingStatus.MANUAL, kind):
            yield (
                f"these settings take effect only after you run the SQL in {place}: "
                f"{label} "
                f"{'' if kind is SettingKind.PLACEMENT_POLICY else 'of '}{_list_names(manual)}"
            )


def build_document(report: SettingsReport, ttl_file: Path | None) -> dict[str, object]:
    """Convert the report about restored TiDB settings into a JSON object for the --json output."""
    return {
        "items": [
            {
                "kind": each.kind.value,
                "name": private(each.name),
                "status": each.status.value,
                "reason": each.reason,
                "sql": list(map(private, each.sql)),
            }
            for each in report.settings
        ],
        "ttl_file": ttl_file and str(ttl_file),
        "warnings": list(describe_warnings(report)),
    }


def print_report(
    page: Page, report: SettingsReport, ttl_file: Path | None, *, dry_run: bool
) -> None:
    """Print which TiDB settings, such as placement policies, were restored to PD.

    Also print the SQL that the user must run to restore the remaining settings.
    """
    done, verb = (
        (SettingStatus.PLANNED, "would be restored")
        if dry_run
        else (SettingStatus.RESTORED, "restored")
    )
    for kind, label in (
        (SettingKind.RESOURCE_GROUP, "resource groups"),
        (SettingKind.PLACEMENT_POLICY, "placement policies"),
    ):
        if restored := report.select(done, kind):
            page.line(f"  PD      {label} {verb}: {_list_names(restored)}")
    disabled = report.select(SettingStatus.DISABLED)
    if disabled:
        page.line(f"  TTL     {'would be ' if dry_run else ''}disabled: {_list_names(disabled)}")
    if enabled := report.select(SettingStatus.ENABLED):
        page.line(f"  TTL     enabled, so TiDB will delete expired rows: {_list_names(enabled)}")
    page.line("")
    page.line(_NOT_IN_BACKUPS)
    left = [*report.select(SettingStatus.MANUAL), *report.select(SettingStatus.FAILED)]
    _print_sql(page, "After TiDB has started, run:", [each for each in left if each.sql])
    if ttl_file is None:
        _print_sql(page, _ENABLE_TTL, disabled)
    elif len(disabled) > _MAX_TTL_STATEMENTS:
        page.line("")
        page.line(f"{_ENABLE_TTL} {ttl_file}")
    else:
        _print_sql(page, _ENABLE_TTL, disabled)
        page.line(f"  -- also saved in {ttl_file}")


def _print_sql(page: Page, heading: str, settings: Sequence[Setting]) -> None:
    if settings:
        page.line("")
        page.line(heading)
    for line in _sql_lines(settings):
        page.line(f"  {line}")


def _sql_lines(settings: Sequence[Setting]) -> Iterator[str]:
    for each in settings:
        if each.reason:
            yield f"-- {private(' '.join(each.name.splitlines()))}: {each.reason}"
        yield from map(private, each.sql)


def _list_names(settings: Sequence[Setting]) -> str:
    names = ", ".join(private(each.name) for each in settings[:_MAX_NAMES])
    more = len(settings) - _MAX_NAMES
    return f"{names} and {more:,} more (see --json)" if more > 0 else names
