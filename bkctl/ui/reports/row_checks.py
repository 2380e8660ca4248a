"""Show the result of checking rows against indexes, as text and as JSON."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from bkctl.consistency.report import (
    CounterFinding,
    Example,
    Fault,
    IndexFinding,
    Place,
    RowReport,
    Skip,
)
from bkctl.tidb.schema.identifiers import quoted
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.keys import describe_key

_MAX_SHOWN, _MAX_NAMED = 50, 3
_FAULTS = {
    Fault.MISSING_ENTRY: "row {row} has no entry",
    Fault.MISSING_ROW: "entry {entry} points to the missing row {row}",
    Fault.WRONG_ENTRY: "entry {entry} has other values than its row {row}",
    Fault.EXTRA_ENTRY: "row {row} has the extra entry {entry}",
    Fault.UNDECODABLE: "{row}{entry}: {reason}",
}
_SKIPS = {
    Skip.NOT_COVERED: "not checked, because their keys are not included",
    Skip.INCOMPLETE: "not compared, because keys are missing or uncertain",
    Skip.UNKNOWN_SCHEMA: "not checked, because bkctl cannot read their definitions",
    Skip.UNFINISHED_DDL: "not compared, because a DDL job is unfinished",
    Skip.UNDECODABLE: "not compared, because rows do not decode",
    Skip.MULTI_VALUED: "multi-valued indexes, only counted",
    Skip.PARTIAL: "partial indexes, only counted",
    Skip.COLUMNAR: "not compared, because only TiFlash stores them",
    Skip.VIRTUAL_COLUMN: "compared without the values of expressions and virtual columns",
    Skip.UNKNOWN_DEFAULT: "compared without columns whose value in older rows is unknown",
    Skip.SORT_KEY: "compared by their stored strings, without the collation's sort keys",
}


def row_check_document(report: RowReport) -> dict[str, object]:
    """Return the JSON object of the check; keys are raw user keys in hexadecimal."""
    return {
        "checked_tables": report.tables,
        "compared_indexes": report.indexes,
        "rows": report.rows,
        "entries": report.entries,
        "not_checked": report.obstacle or None,
        "mismatches": [
            _names(each.place)
            | {
                "rows": each.rows,
                "entries": each.entries,
                "unmatched_rows": each.unmatched_rows,
                "unmatched_entries": each.unmatched_entries,
                "exact": each.is_exact,
                "examples": list(map(_example_document, each.examples)),
            }
            for each in report.mismatches
        ],
        "undecodable": [
            _names(each.place) | {"examples": list(map(_example_document, each.examples))}
            for each in report.undecodable
        ],
        "counters": [
            _names(each.place)
            | {"counter": each.counter, "next_value": _id(each.next_value)}
            | {"highest": _id(each.highest)}
            for each in report.counters
        ],
        "skipped": [
            _names(each.place)
            | {"reason": each.reason.value, "columns": list(redaction.names(each.columns))}
            for each in report.skipped
        ],
    }


def row_check_lines(report: RowReport) -> Iterator[str]:
    """Yield what was checked, the findings, and last what to do about them."""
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
    findings = list(_findings(report))
    for lines, _ in findings[:_MAX_SHOWN]:
        yield from lines
    if len(findings) > _MAX_SHOWN:
        yield f"and {len(findings) - _MAX_SHOWN:,} more findings (see --json)"
    if findings:
        yield "what to do, in the cluster or after a restore:"
        yield from (f"  {remedy}" for _, remedy in findings[:_MAX_SHOWN])
        yield "  then run ADMIN CHECK TABLE, and take a new backup"


def _findings(report: RowReport) -> Iterator[tuple[list[str], str]]:
    """Yield the lines and the remedy of each finding."""
    for each in report.mismatches:
        head = f"{_label(each.place)} differs: rows {each.rows:,}, entries {each.entries:,}"
        if each.unmatched_rows is not None:
            about = "" if each.is_exact else "about "
            head += f"; unmatched rows {about}{each.unmatched_rows:,}"
            head += f", unmatched entries {about}{each.unmatched_entries:,}"
        yield [head, *map(_example_line, each.examples)], _index_remedy(each)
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
        head = (
            f"{_label(counter.place)}: the next {counter.counter} value is "
            f"{_id(counter.next_value)}, but the rows reach {_id(counter.highest)}"
        )
        yield [head], _counter_remedy(counter)


def _index_remedy(finding: IndexFinding) -> str:
    if finding.unmatched_rows is None:
        return f"drop {_label(finding.place)} and add it again"
    target = f"INDEX {_table(finding.place)} {_quoted(finding.place.index)};"
    statements = [f"ADMIN RECOVER {target}"] if finding.unmatched_rows else []
    if finding.unmatched_entries:
        statements.insert(0, f"ADMIN CLEANUP {target}")
        return (
            "if rows were lost, recover them first; then: "
            f"{' '.join(statements)} if it still differs, drop the index and add it again"
        )
    return " ".join(statements) or f"drop {_label(finding.place)} and add it again"


def _counter_remedy(finding: CounterFinding) -> str:
    option = "AUTO_RANDOM_BASE" if finding.counter == "AUTO_RANDOM" else "AUTO_INCREMENT"
    return f"ALTER TABLE {_table(finding.place)} {option} = {_id(finding.highest + 1)};"


def _example_line(example: Example) -> str:
    row, entry = describe_key(example.row_key), describe_key(example.entry_key)
    return "  " + _FAULTS[example.fault].format(row=row, entry=entry, reason=example.reason)


def _example_document(example: Example) -> dict[str, object]:
    return {
        "fault": example.fault.value,
        "row_key": redaction.key_in_hex(example.row_key) or None,
        "entry_key": redaction.key_in_hex(example.entry_key) or None,
        "reason": example.reason or None,
    }


def _names(place: Place) -> dict[str, object]:
    fields = ("database", "table", "partition", "index")
    names = (place.database, place.table, place.partition, place.index)
    return {k: _hidden(name) if name else None for k, name in zip(fields, names, strict=True)}


def _label(place: Place) -> str:
    partition = f"/{place.partition}" if place.partition else ""
    table = _hidden(f"{place.database}.{place.table}{partition}")
    return f"index {_hidden(place.index)} of {table}" if place.index else f"table {table}"


def _table(place: Place) -> str:
    return f"{_quoted(place.database)}.{_quoted(place.table)}"


def _quoted(name: str) -> str:
    return _hidden(quoted(name))


def _hidden(name: str) -> str:
    return redaction.names([name])[0]


def _id(value: int) -> int | str:
    return redaction.MARK if redaction.is_on() else value
