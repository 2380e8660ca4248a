"""Format the details of one backup as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import compose, format_ts, physical_ms
from bkctl.repository.backup_dir.report import KeyRange, Report
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.br_compat import describe_br_reader, is_own
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.locking.owner import format_time
from bkctl.ui.reports.keyspaces import print_keyspaces
from bkctl.ui.reports.lost_rows import damage_lines, report_document
from bkctl.ui.terminal.human import format_count, format_duration, format_names
from bkctl.ui.terminal.keys import describe_ends, name_keys, shorten_middle
from bkctl.ui.terminal.rows import Row, print_rows
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.repository.catalog.entries.file_stats import FileTotals
    from bkctl.repository.read.details import BackupDetails
    from bkctl.ui.terminal.output import Page

_MAX_LISTED = 20
_MAX_KEY = 40
_MAX_FILE = 56


def summary_document(backup: BackupSummary) -> dict[str, object]:
    """Return a backup's summary as a JSON object; unknown IDs, timestamps and keys are null."""
    facts, claim = backup.facts, backup.claim
    return {
        "name": backup.name,
        "state": backup.state.value,
        "partial": facts.is_partial,
        "running": backup.is_running,
        "remark": backup.remark,
        "kind": facts.kind or None,
        "mode": facts.mode or None,
        "br": facts.layout or None,
        "br_since": facts.least_br or None,
        "start_ts": facts.start_ts,
        "end_ts": facts.end_ts,
        "complete_through": facts.through,
        "store_id": facts.store_id,
        "cluster_id": facts.cluster_id,
        "start_key": facts.window.start_key.hex().upper() if facts.window else None,
        "end_key": facts.window.end_key.hex().upper() if facts.window else None,
        "databases": list(facts.br_tables.databases) if facts.br_tables else None,
        "key_fingerprint": backup.key_check or None,
        "files": facts.files,
        "size": facts.size,
        "total_kvs": facts.total_kvs,
        "total_bytes": facts.total_bytes,
        "pinned": backup.marks.is_pinned,
        "tags": list(backup.marks.tags),
        "created": round(backup.created, 3) or None,
        "created_at": format_time(backup.created) if backup.created else None,
        "begun_by": {"host": claim.host, "pid": claim.pid, "started_at": claim.started_at}
        if claim
        else None,
    }


def describe_window(backup: BackupSummary) -> str:
    """Format the time range that a backup covers.

    A backup without timestamps is described only by its kind, such as `full`.
    """
    facts = backup.facts
    if not facts.end_ts:
        return facts.kind
    end = _time(facts.end_ts)
    return f"{_time(facts.start_ts)} to {end}" if facts.start_ts else f"{facts.kind}, up to {end}"


def _time(ts: int) -> str:
    """Format a TSO as a date and time.

    The logical counter is left out, because the exact TSO is shown next to the time.
    """
    return format_ts(compose(physical_ms(ts)))


def details_document(details: BackupDetails) -> dict[str, object]:
    """Return the JSON document with all details of one backup."""
    meta, table, facts = details.meta, details.table_format, details.summary.facts
    return {
        **summary_document(details.summary),
        "chain": [backup.name for backup in details.chain],
        "compression_ratio": _ratio(facts.total_bytes, facts.size),
        "cluster_version": meta.cluster_version.strip() if meta else None,
        "writer": meta.br_version.strip() if meta else None,
        "api_version": meta.api_version if meta else None,
        "raw_ranges": [
            {**KeyRange(entry.start_key, entry.end_key).to_json_dict(), "cf": entry.cf}
            for entry in (meta.raw_ranges if meta else ())
        ],
        "families": [
            {"cf": family.cf, **_totals_document(family.totals)} for family in details.families
        ],
        "regions": [
            {
                "store_id": region.store_id,
                "region_id": region.region_id,
                "epoch_version": region.epoch_version,
                **region.keys.to_json_dict(),
                **_totals_document(region.totals),
            }
            for region in details.regions
        ],
        "largest_files": [
            {"name": file.name, "size": file.size, "total_kvs": file.total_kvs}
            for file in details.largest
        ],
        "table_format": {
            "codec": table.codec,
            "format_version": table.format_version,
            "checksum": table.checksum,
        }
        if table
        else None,
        "tables": details.tables and details.tables.listed,
        "report": details.report and _stored_report(details.report),
    }


def _stored_report(report: Report) -> dict[str, object]:
    return report_document(replace(report, notes=tuple(map(private, report.notes))))


def _totals_document(totals: FileTotals) -> dict[str, object]:
    return {
        "files": totals.files,
        "total_kvs": totals.total_kvs,
        "total_bytes": totals.total_bytes,
        "size": totals.size,
    }


def _ratio(plain: int, stored: int) -> float | None:
    return round(plain / stored, 2) if stored else None


def print_details(page: Page, details: BackupDetails, now: float) -> None:
    """Print the details of one backup; `now` is in Unix seconds."""
    backup, meta = details.summary, details.meta
    page.line(f"{page.bold(backup.name)}: {backup.shown_state}")
    for name, text in backup_properties(details, now):
        page.line(f"  {name:<9}{text}")
    print_keyspaces(page, details.report.keyspaces if details.report else ())
    if meta is not None and details.families:
        page.line("")
        header = ("cf", "files", "kvs", "plain", "size")
        print_rows(
            page,
            header,
            [Row((family.cf, *_figures(family.totals))) for family in details.families],
        )
    _print_regions(page, details)
    if details.largest:
        page.line("")
        rows = [
            Row(
                (
                    shorten_middle(file.name, _MAX_FILE),
                    format_count(file.total_kvs),
                    format_size(file.size),
                )
            )
            for file in details.largest
        ]
        print_rows(page, ("file", "kvs", "size"), rows)
        page.rest(len(meta.files if meta else ()) - len(rows), "smaller file")
    _print_report(page, details)


def _known_through(details: BackupDetails) -> Iterator[tuple[str, str]]:
    facts, report = details.summary.facts, details.report
    through = facts.through
    if not through or through >= (facts.end_ts or 0):
        return
    if report is not None and report.stopped:
        yield "writes", "the stores were stopped; no write that they had acknowledged is missing"
    else:
        yield (
            "complete",
            f"only up to the recovery point {format_ts(through)}; later writes may be missing",
        )


def _key(backup: BackupSummary) -> Iterator[tuple[str, str]]:
    if backup.key_check:
        yield "key", f"fingerprint {backup.key_check}"


def backup_properties(details: BackupDetails, now: float) -> Iterator[tuple[str, str]]:
    """Yield the (label, text) lines that describe a backup, such as its age, mode and key range.

    `now` is the current time in Unix seconds, from which the age is computed.
    """
    backup, facts, meta = details.summary, details.summary.facts, details.meta
    if backup.remark:
        yield "remark", backup.remark
    if backup.marks.is_pinned:
        yield "pinned", "bkctl prune keeps this backup and the backups it depends on"
    if backup.marks.tags:
        yield "tags", ", ".join(backup.marks.tags)
    if backup.claimed_by:
        yield "started", f"by {backup.claimed_by}"
    if backup.created:
        yield "age", format_duration(now - backup.created)
    if facts.mode:
        yield "mode", facts.mode
    yield from _key(backup)
    if meta is not None:
        is_earlier = is_own(meta.br_version) and facts.trust is Trust.UNAUTHENTICATED
        is_half = is_earlier and any(file.cipher_iv for file in meta.files)
        reader = describe_br_reader(
            facts.layout, meta.api_version, is_half_encrypted=is_half, least=facts.least_br
        )
        yield "br", f"{facts.layout} ({reader})"
    if facts.end_ts:
        start = f"{facts.start_ts} to " if facts.start_ts else ""
        yield "window", f"{describe_window(backup)} (TSO {start}{facts.end_ts})"
    yield from _known_through(details)
    yield from _ranges(details)
    if facts.cluster_id or facts.store_id:
        yield "source", f"cluster {facts.cluster_id or '?'}, store {facts.store_id or 'several'}"
    if details.tables is not None:
        yield "tables", format_names(list(map(private, details.tables.listed)))
    if meta is not None and facts.kind == "incr":
        chain_names = " → ".join(backup.name for backup in details.chain)
        yield (
            "chain",
            chain_names or "a base backup is missing, so this backup cannot be restored",
        )
    if meta is not None:
        ratio = _ratio(facts.total_bytes, facts.size)
        yield (
            "data",
            f"{format_count(facts.total_kvs, 'kv')}, {format_size(facts.total_bytes)} of keys and "
            f"values in {format_count(facts.files, 'file')} of {format_size(facts.size)}"
            + (f" (ratio {ratio})" if ratio else ""),
        )
        table = details.table_format
        yield (
            "format",
            f"{table.codec}, format version {table.format_version}, {table.checksum}"
            if table
            else details.format_remark,
        )
        if meta.br_version:
            yield "writer", meta.br_version.strip().splitlines()[0]


def _ranges(details: BackupDetails) -> Iterator[tuple[str, str]]:
    raw_ranges = details.meta.raw_ranges if details.meta else ()
    for entry in raw_ranges[:_MAX_LISTED]:
        yield "range", f"{format_key_range(KeyRange(entry.start_key, entry.end_key))} of {entry.cf}"
    if len(raw_ranges) > _MAX_LISTED:
        yield "range", f"and {format_count(len(raw_ranges) - _MAX_LISTED)} more"
    if not raw_ranges and details.summary.facts.window is not None:
        yield "range", format_key_range(details.summary.facts.window)
    facts = details.summary.facts
    if facts.br_tables is not None or facts.tables:
        yield "scope", facts.scope.describe()


def format_key_range(keys: KeyRange) -> str:
    """Format a key range as "START to END", shortening long keys."""
    return " to ".join(describe_ends(keys.start_key, keys.end_key, _MAX_KEY))


def _figures(totals: FileTotals) -> tuple[str, str, str, str]:
    return (
        format_count(totals.files),
        format_count(totals.total_kvs),
        format_size(totals.total_bytes),
        format_size(totals.size),
    )


def _print_regions(page: Page, details: BackupDetails) -> None:
    if not details.regions:
        return
    page.line("")
    rows = [
        Row(
            (
                str(region.region_id),
                str(region.epoch_version),
                *describe_ends(region.keys.start_key, region.keys.end_key, _MAX_KEY),
                *_figures(region.totals),
            )
        )
        for region in details.regions[:_MAX_LISTED]
    ]
    header = ("region", "epoch", "keys from", "keys to", "files", "kvs", "plain", "size")
    print_rows(page, header, rows)
    page.rest(len(details.regions) - len(rows), "region")


def _print_report(page: Page, details: BackupDetails) -> None:
    report = details.report
    if report is None:
        return
    page.line("")
    counts = report.ranges
    page.line(
        f"run: {report.shown_status}, {counts.done} of {format_count(counts.total, 'range')} done, "
        f"{counts.failed} failed, {counts.skipped} skipped, in {format_duration(report.seconds)}"
    )
    if report.merged_from:
        page.line(f"  merged from {' → '.join(report.merged_from)}")
    for error in page.limited(report.errors, _MAX_LISTED, "error"):
        page.line(f"  region {error.region_id}: {error.kind}: {name_keys(error.message)}")
    for lost in page.limited(report.lost, _MAX_LISTED, "lost range"):
        page.line(f"  lost {format_key_range(lost.keys)}: {name_keys(lost.reason)}")
    for each in page.limited(report.uncertain, _MAX_LISTED, "uncertain range"):
        page.line(f"  uncertain {format_key_range(each.keys)}: {name_keys(each.reason)}")
    for line in damage_lines(report.lost, report.uncertain):
        page.line(f"  {line}")
    for repair in page.limited(report.repairs, _MAX_LISTED, "warning"):
        page.line(f"  warning: {repair}")
    for skipped in page.limited(report.skipped, _MAX_LISTED, "skipped region"):
        page.line(f"  skipped region {skipped.region_id}: {skipped.reason}")
    for gap in page.limited(report.gaps, _MAX_LISTED, "gap"):
        page.line(f"  no region covered {format_key_range(KeyRange(gap.start_key, gap.end_key))}")
