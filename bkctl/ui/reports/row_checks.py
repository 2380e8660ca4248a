"""Show the result of checking rows against indexes, as text and as JSON."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.repair_statements import printable_statements
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.keys import describe_key
from bkctl.user_data import HIDDEN, private, private_key
from bkctl.verify.rows.report import (
    CounterFinding,
    FaultExample,
    IndexFinding,
    RowFault,
    RowReport,
    Skip,
    TablePlace,
)

_MAX_SHOWN, _MAX_NAMED = 50, 3
_FAULTS = {
    RowFault.MISSING_ENTRY: "row {row} has no entry",
    RowFault.MISSING_ROW: "entry {entry} points to the missing row {row}",
    RowFault.WRONG_ENTRY: "entry {entry} has other values than its row {row}",
    RowFault.EXTRA_ENTRY: "row {row} has the extra entry {entry}",
    RowFault.UNDECODABLE: "{row}{entry}: {reason}",
}
_SKIPS = {
    Skip.NOT_COVERED: "not checked, because their keys are not included",
    Skip.INCOMPLETE: "not compared, because keys are missing or uncertain",
    Skip.UNKNOWN_SCHEMA: "not checked, because bkctl cannot read their definitions",
    Skip.UNFINISHED_DDL: "not compared, because a DDL job is unfinished",
    Skip.UNFINISHED_RESTORE: (
        "not checked, because bkctl restore --tidb has not finished them (if it is no longer "
        "running, repeat it with --resume, or drop them)"
    ),
    Skip.UNFINISHED_LOAD: "not checked, because br restore or IMPORT INTO is still loading them",
    Skip.UNDECODABLE: "not compared, because rows do not decode",
    Skip.MULTI_VALUED: "multi-valued indexes, only counted",
    Skip.PARTIAL: "partial indexes, only counted",
    Skip.COLUMNAR: "not compared, because only TiFlash stores them",
    Skip.VIRTUAL_COLUMN: "compared without the values of expressions and virtual columns",
    Skip.UNKNOWN_DEFAULT: "compared without columns whose value in older rows is unknown",
    Skip.SORT_KEY: "compared by their stored strings, without the collation's sort keys",
    Skip.FAILED: "not checked, because of an error",
}
_UNCONFIRMED = (
    "either keys are lost, or the replicas that were read are behind. To find out, run bkctl "
    "doctor with all stores, or ADMIN CHECK TABLE"
)


def row_check_document(report: RowReport) -> dict[str, object]:
    """Return the result of checking rows against indexes as a JSON object.

    Keys are raw user keys in hexadecimal.
    """
    return {
        "checked_tables": report.tables,
        "compared_indexes": report.indexes,
        "rows": report.rows,
        "entries": report.entries,
        "not_checked": report.obstacle or None,
        "mismatches": list(map(_index_document, report.mismatches)),
        "unconfirmed": list(map(_index_document, report.unconfirmed)),
        "undecodable": [
            _names(each.place) | {"examples": list(map(_example_document, each.examples))}
            for each in report.undecodable
        ],
        "counters": list(map(_counter_document, report.counters)),
        "stale_counters": list(map(_counter_document, report.stale_counters)),
        "skipped": [
            _names(each.place)
            | {"reason": each.reason.value, "columns": list(map(private, each.columns))}
            for each in report.skipped
        ],
    }


def row_finding_counts(report: RowReport | None) -> Iterator[tuple[str, int]]:
    """Yield (kind of problem, count) for metrics, if rows were checked against their indexes."""
    if report is not None and not report.obstacle:
        rows = sum(not each.place.index for each in report.undecodable)
        yield "rows", rows
        yield "indexes", len(report.mismatches) + len(report.undecodable) - rows
        yield "counters", len(report.counters)


def row_failures(report: RowReport) -> Iterator[Failure]:
    """Yield a failure for each inconsistent index, table or ID counter, for hooks and metrics."""
    return (Failure("other", lines[0]) for lines, _ in _findings(report))


def row_check_lines(report: RowReport) -> Iterator[str]:
    """Yield the report lines of a row check: its scope, findings and remedies."""
    if report.obstacle:
        yield f"rows were not checked, because {report.obstacle}"
        return
    yield (
        f"checked {format_count(report.rows, 'row')} of {format_count(report.tables, 'table')}; "
        f"indexes compared: {report.indexes:,}"
    )
    skipped = defaultdict(list)
    for each in report.skipped:
        skipped[each.reason].append(each.place)
    for reason, places in skipped.items():
        more = len(places) - _MAX_NAMED
        rest = f" and {more:,} more (see --json)" if more > 0 else ""
        yield f"{_SKIPS[reason]}: {', '.join(map(_label, places[:_MAX_NAMED]))}{rest}"
    yield from _notices(report)
    findings = list(_findings(report))
    for lines, _ in findings[:_MAX_SHOWN]:
        yield from lines
    if len(findings) > _MAX_SHOWN:
        yield f"and {len(findings) - _MAX_SHOWN:,} more findings (see --json)"
    if findings:
        yield "what to do, in the cluster or after a restore:"
        yield from dict.fromkeys(f"  {remedy}" for _, remedy in findings[:_MAX_SHOWN])
        yield "  then run ADMIN CHECK TABLE, and take a new backup"


def _findings(report: RowReport) -> Iterator[tuple[list[str], str]]:
    """Yield (report lines, advice for repair) for each inconsistent index, table or ID counter."""
    for each in report.mismatches:
        yield _index_lines(each), _index_remedy(each)
    for broken in report.undecodable:
        label = _label(broken.place)
        remedy = f"drop {label} and add it again"
        if not broken.place.index:
            remedy = f"take the undecodable rows of {label} from an older backup"
        yield (
            [f"{label} has data that does not decode", *map(_example_line, broken.examples)],
            remedy,
        )
    for counter in report.counters:
        yield [_counter_line(counter)], _counter_remedy(counter)


def _notices(report: RowReport) -> Iterator[str]:
    for each in report.unconfirmed[:_MAX_SHOWN]:
        head, *examples = _index_lines(each)
        yield from (f"unconfirmed: {head}", *examples)
    if report.unconfirmed:
        yield _UNCONFIRMED
    for counter in report.stale_counters[:_MAX_SHOWN]:
        yield f"notice: in the backup metadata of {_counter_line(counter)}"
        yield f"  the rows are not affected; after a restore, run: {_counter_remedy(counter)}"
    for hidden in (report.unconfirmed[_MAX_SHOWN:], report.stale_counters[_MAX_SHOWN:]):
        if hidden:
            yield f"and {len(hidden):,} more (see --json)"


def _index_lines(finding: IndexFinding) -> list[str]:
    head = f"{_label(finding.place)} differs: rows {finding.rows:,}, entries {finding.entries:,}"
    if finding.unmatched_rows is not None:
        about = "" if finding.is_exact else "about "
        head += f"; unmatched rows {about}{finding.unmatched_rows:,}"
        head += f", unmatched entries {about}{finding.unmatched_entries:,}"
    return [head, *map(_example_line, finding.examples)]


def _counter_line(finding: CounterFinding) -> str:
    return (
        f"{_label(finding.place)}: the next {finding.counter} value is "
        f"{private(finding.next_value)}, but the rows reach {private(finding.highest)}"
    )


def _index_remedy(finding: IndexFinding) -> str:
    first = "if rows were lost, recover them first; then: " if finding.unmatched_entries else ""
    if finding.rebuild and not redaction.is_on():
        own = (f"{each};" for one in finding.rebuild for each in printable_statements(one))
        return first + private(" ".join(own))
    if finding.rebuild or finding.unmatched_rows is None:
        return f"{first}drop {_label(finding.place)} and add it again"
    target = f"INDEX {_table(finding.place)} {_quoted(finding.place.index)};"
    statements = [f"ADMIN RECOVER {target}"] if finding.unmatched_rows else []
    if finding.unmatched_entries:
        statements.insert(0, f"ADMIN CLEANUP {target}")
        return f"{first}{' '.join(statements)} if it still differs, drop the index and add it again"
    return " ".join(statements) or f"drop {_label(finding.place)} and add it again"


def _counter_remedy(finding: CounterFinding) -> str:
    option = "AUTO_RANDOM_BASE" if finding.counter == "AUTO_RANDOM" else "AUTO_INCREMENT"
    return f"ALTER TABLE {_table(finding.place)} {option} = {private(finding.highest + 1)};"


def _example_line(example: FaultExample) -> str:
    row, entry = describe_key(example.row_key), describe_key(example.entry_key)
    return "  " + _FAULTS[example.fault].format(row=row, entry=entry, reason=example.reason)


def _index_document(finding: IndexFinding) -> dict[str, object]:
    return _names(finding.place) | {
        "rows": finding.rows,
        "entries": finding.entries,
        "unmatched_rows": finding.unmatched_rows,
        "unmatched_entries": finding.unmatched_entries,
        "exact": finding.is_exact,
        "examples": list(map(_example_document, finding.examples)),
    }


def _counter_document(finding: CounterFinding) -> dict[str, object]:
    values = {"next_value": _id(finding.next_value), "highest": _id(finding.highest)}
    return _names(finding.place) | {"counter": finding.counter} | values


def _example_document(example: FaultExample) -> dict[str, object]:
    return {
        "fault": example.fault.value,
        "row_key": private_key(example.row_key) or None,
        "entry_key": private_key(example.entry_key) or None,
        "reason": example.reason or None,
    }


def _names(place: TablePlace) -> dict[str, object]:
    fields = ("database", "table", "partition", "index")
    names = (place.database, place.table, place.partition, place.index)
    return {k: private(name) or None for k, name in zip(fields, names, strict=True)}


def _label(place: TablePlace) -> str:
    partition = f"/{place.partition}" if place.partition else ""
    table = private(f"{place.database}.{place.table}{partition}")
    return f"index {private(place.index)} of {table}" if place.index else f"table {table}"


def _table(place: TablePlace) -> str:
    return f"{_quoted(place.database)}.{_quoted(place.table)}"


def _quoted(name: str) -> str:
    return private(quoted(name))


def _id(value: int) -> int | str:
    return HIDDEN if redaction.is_on() else value
