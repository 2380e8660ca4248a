"""Show the result of a verification as text, as JSON, and as failures for hooks and metrics."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.log_comparisons import (
    comparison_document,
    comparison_failures,
    comparison_lines,
)
from bkctl.ui.reports.lost_rows import damage_lines, known_tables, range_documents, row_lines
from bkctl.ui.reports.read_places import read_place_fields, read_place_lines
from bkctl.ui.reports.replicas import replica_failures, replica_lines, replicas_document
from bkctl.ui.reports.row_checks import row_check_document, row_check_lines, row_finding_counts
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.keys import describe_key, name_keys
from bkctl.ui.terminal.output import Page
from bkctl.ui.terminal.redaction import key_in_hex
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.verify.against.difference_counts import Since
    from bkctl.verify.result import Verification

_MAX_SHOWN = 50


def verification_document(found: Verification) -> dict[str, object]:
    """Return the JSON object of `verify --json`, naming the affected rows if schemas are known."""
    document: dict[str, object] = {
        "name": found.name,
        "level": found.level.value,
        "status": found.status,
        "files": found.files,
        "checked_bytes": found.checked_bytes,
        "damages": [asdict(each) for each in found.damages],
        "seconds": found.seconds,
    }
    part, missing = found.part_read, found.missing
    if (times := found.log.times) is not None:
        document |= {"start_ts": times.start_ts, "end_ts": times.end_ts}
    unless_empty: dict[str, object] = {
        "damaged_tables": _damaged_tables(found),
        "subset": part and {"part": part.part, "files": part.files},
        "notices": list(found.notes),
        "not_checked": list(found.not_checked),
        "not_compared": list(found.log.not_compared),
        "holes": list(missing.holes),
        "uncovered": [
            {"start_key": keys.start_key.hex().upper(), "end_key": keys.end_key.hex().upper()}
            for keys in missing.uncovered.ranges
        ],
        "errors": [each.message for each in found.errors],
        "differences": None if found.differences is None else found.differences.to_json_dict(),
        "damaged_ranges": list(map(known_tables().document, found.damaged_keys.ranges)),
        "lost": range_documents(missing.lost),
        "uncertain": range_documents(missing.uncertain),
        "log_comparisons": list(map(comparison_document, found.log.comparisons)),
        "row_check": found.rows and row_check_document(found.rows),
        "replicas": found.replicas and replicas_document(found.replicas),
    }
    document |= {name: each for name, each in unless_empty.items() if each}
    return document | read_place_fields(found.read_on)


def _damaged_tables(found: Verification) -> list[str]:
    tables = known_tables()
    return sorted({name for keys in found.damaged_keys.ranges for name in tables.of(keys)})


def failures(found: Verification) -> Iterator[Failure]:
    """Yield the findings and errors of a verification, for hooks and metrics."""
    yield from (Failure("corruption", f"{found.name}: {damage}") for damage in found.damages)
    yield from (Failure("other", f"{found.name}: {error.message}") for error in found.errors)
    if found.rows is not None and found.rows.findings:
        findings = format_count(found.rows.findings, "finding")
        yield Failure("other", f"{found.name}: {findings} in rows, indexes or ID counters")
    yield from comparison_failures(found.name, found.log.comparisons)
    if found.replicas is not None:
        yield from replica_failures(found.replicas)
    if found.status == "differs" and found.differences is not None and found.differences.total:
        count = found.differences.total
        yield Failure("other", f"{found.name}: {count:,} keys differ from the store")


def finding_counts(found: Verification) -> Iterator[tuple[str, int]]:
    """Yield (kind of check, number of problems) for each check that verify ran, for metrics."""
    if found.damages or not found.errors:
        yield "files", len(found.damages)
    if found.differences is not None:
        yield "store", found.differences.total
    if found.replicas is not None:
        yield "replicas", len(found.replicas.differences)
    yield from (("log", each.differing_keys) for each in found.log.comparisons)
    yield from row_finding_counts(found.rows)


def print_verification(page: Page, found: Verification) -> None:
    """Print the verdict of a verification, and then each kind of finding."""
    _print_verdict(page, found)
    for line in read_place_lines(found.read_on):
        page.line(f"  {line}")
    _print_damage(page, found)
    _print_remarks(page, found)
    _print_differences(page, found)
    for line in () if found.replicas is None else replica_lines(found.replicas):
        page.line(f"  {line}")
    for line in comparison_lines(found.log.comparisons):
        page.line(f"  {line}")
    for line in () if found.rows is None else row_check_lines(found.rows):
        page.line(f"  {line}")


def _print_verdict(page: Page, found: Verification) -> None:
    verdict = {
        "ok": "valid" if found.part_read is None else "valid in the subset that was read",
        "damaged": format_count(len(found.damages), "problem") + " found",
        "differs": "valid, but differs from the store",
        "inconsistent": "the files are valid, but the data is inconsistent",
        "failed": "not verified",
        "removed": "not verified, because another run has removed it",
    }[found.status]
    if found.status == "differs" and not (found.differences and found.differences.total):
        verdict = "valid, but the stores' replicas differ"
    if found.status == "differs" and found.log.comparisons:
        verdict = "the files are valid, but a point-in-time restore would be wrong"
    if found.status == "ok" and found.not_checked:
        verdict = "valid as far as it was checked"
    if found.status == "ok" and found.log.not_compared:
        extent = "compared only in part" if found.log.comparisons else "not compared"
        verdict = f"the files are valid, but the log was {extent}"
    if found.missing.lost or found.missing.uncertain:
        verdict += "; the backup is partial"
    read = f", {format_size(found.checked_bytes)} read" if found.checked_bytes else ""
    if (part := found.part_read) is not None:
        read = f", {format_count(part.files)} of them read (--subset {part.part}){read}"
    page.line(
        f"{page.bold(found.name)}: {verdict} (level {found.level.value}, "
        f"{format_count(found.files, 'file')}{read}, {format_duration(found.seconds)})"
    )


def _print_damage(page: Page, found: Verification) -> None:
    for damage in page.limited(found.damages, _MAX_SHOWN):
        page.line(f"  {name_keys(str(damage))}")
    for table in page.limited(_damaged_tables(found), _MAX_SHOWN):
        page.line(f"  affected table: {private(table)}")
    for line in row_lines(found.damaged_keys.ranges, known_tables()):
        page.line(f"  in a damaged file's key range: {line}")
    for line in damage_lines(found.missing.lost, found.missing.uncertain):
        page.line(f"  {line}")


def _print_remarks(page: Page, found: Verification) -> None:
    for error in page.limited(found.errors, _MAX_SHOWN):
        page.line(f"  error: {name_keys(error.message)}")
    for note in found.notes:
        page.line(f"  notice: {note}")
    for hole in found.missing.holes if found.status != "damaged" else ():
        page.line(f"  gap: {name_keys(str(hole))}")
    if found.missing.uncovered:
        keys = name_keys(str(found.missing.uncovered))
        page.line(f"  the backup never covered keys {keys}")


def _print_differences(page: Page, found: Verification) -> None:
    differences = found.differences
    if differences is None:
        return
    count = format_count(differences.total, "key")
    page.line(f"  {count} differ{'s' if differences.total == 1 else ''} from the store")
    for difference in differences.first:
        key_description = describe_key(difference.raw_key, "(empty)")
        why = difference.cause.phrase if difference.cause is not None else ""
        what = f"{difference.what}: {why}" if why else difference.what
        page.line(f"    {key_in_hex(difference.raw_key)} ({key_description}): {what}")
    for cause, total in (differences.causes or {}).items():
        page.line(f"  {total:,} of them: {cause.phrase or 'the cause is unknown'}")
    for line in _describe_later_changes(differences.since):
        page.line(f"  {line}")
    if differences.alone:
        page.line(
            f"  this incremental backup was compared without its base backups: {differences.alone}"
        )


def _describe_later_changes(since: Since) -> Iterator[str]:
    """Yield messages about keys that `bkctl verify --against` could not compare with the TiKV
    store.

    There is one message, with the number of keys, for each cause: the keys were changed after the
    backup, were deleted from the store, or have expired.
    """
    if since.changed:
        have = "has" if since.changed == 1 else "have"
        yield (
            f"{format_count(since.changed, 'key')} {have} changed since the backup, and the store "
            "no longer has the old values to compare"
        )
    if since.gone:
        are = "is" if since.gone == 1 else "are"
        yield (
            f"{format_count(since.gone, 'key')} {are} gone from the store: deleted either after "
            "the backup, or before it with the delete record garbage-collected before any backup "
            "saw it"
        )
    if since.expired:
        have = "has" if since.expired == 1 else "have"
        yield f"{format_count(since.expired, 'key')} {have} expired since the backup"
