"""Format benchmark results as tables for a terminal or for a Markdown page."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.bench.results import (
    FULL,
    INCREMENTAL,
    READ_ALL,
    BenchmarkStore,
    Findings,
    Ratio,
    Result,
)
from bkctl.ui.terminal.human import format_count, format_size
from bkctl.ui.terminal.output import Page

_LEFT = ("tool", "backup", "codec")
_MIB = 1 << 20
_OWN, _PEER = "bkctl", "refscan"
_BACKUPS = {FULL: "full", INCREMENTAL: "incremental", READ_ALL: "read all"}
_LEGEND = (
    "MiB: the peak memory of the largest process. /TOOL: bkctl's speed divided by that tool's. "
    "*: timed from the start of the program to its exit."
)
BEGIN, END = "<!-- bench: begin -->", "<!-- bench: end -->"


def print_findings(page: Page, findings: Findings) -> None:
    """Print a table of results for each store, followed by the notes about skipped tools."""
    for line in (*_about(findings), _LEGEND):
        page.line(line)
    for store in findings.stores:
        page.line("")
        page.line(page.bold(_title(store)))
        head, *rows = _rows(findings, store)
        widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
        for row in (head, *rows):
            cells = [
                cell.ljust(width) if name in _LEFT else cell.rjust(width)
                for name, cell, width in zip(head, row, widths, strict=True)
            ]
            page.line("  ".join(cells))
    if findings.notes:
        page.line("")
    for note in findings.notes:
        page.line(f"note: {note}")


def markdown(findings: Findings) -> str:
    """Return a Markdown table that compares bkctl with refscan for each store and backup type."""
    jobs = sorted({result.jobs for result in findings.results if result.tool == _OWN})
    codec = next((result.codec for result in findings.results if result.tool == _OWN), None)
    head = ["store", "backup", *(name for count in jobs for name in _heads(count)), "MiB"]
    lines = [*_about(findings), "", f"| {' | '.join(head)} |"]
    lines.append("| --- | --- |" + " ---: |" * (len(head) - 2))
    for store in findings.stores:
        by_backup: dict[str, dict[int, Result]] = {}
        for result in findings.of(store):
            if result.tool == _OWN and result.codec == codec:
                by_backup.setdefault(result.backup, {})[result.jobs] = result
        for backup, results in by_backup.items():
            cells = [store.name, _BACKUPS[backup]]
            for count in jobs:
                cells += _beside_refscan(findings, results.get(count))
            largest = max(result.peak for result in results.values())
            lines.append(f"| {' | '.join([*cells, f'{largest / _MIB:.0f}'])} |")
    if findings.notes:
        lines += ["", *(f"- {note}" for note in findings.notes)]
    return "\n".join(lines) + "\n"


def _heads(jobs: int) -> tuple[str, str]:
    workers = "1 worker" if jobs == 1 else f"{jobs} workers"
    return f"MB/s, {workers}", f"/{_PEER}"


def _beside_refscan(findings: Findings, result: Result | None) -> tuple[str, str]:
    """Format two table cells: a benchmark result's throughput, and its speed relative to refscan.

    refscan is a C++ reference implementation of the backup. A cell is empty if its value was not
    measured.
    """
    if result is None:
        return "", ""
    own = next((each.seconds for each in findings.ratios(result) if each.peer == _PEER), None)
    speed = f"{result.plain_bytes / result.working.median / 1e6:.0f}"
    return speed, f"{own.median:.2f} ({own.min:.2f}-{own.max:.2f})" if own else ""


def parts(text: str) -> tuple[str, str] | None:
    """Return the text of a Markdown page before and after its generated benchmark table.

    The table is enclosed by two markers, which stay in the returned text. Return None if a marker
    is missing.
    """
    before, begin, rest = text.partition(BEGIN + "\n")
    _, end, after = rest.partition(END)
    return (before + begin, end + after) if begin and end else None


def put_into(text: str, findings: Findings) -> str:
    """Replace the benchmark table in a Markdown page, and return the new page.

    The page is returned unchanged if one of the two markers around the table is missing.
    """
    found = parts(text)
    return f"{found[0]}\n{markdown(findings)}\n{found[1]}" if found else text


def _about(findings: Findings) -> list[str]:
    machine = findings.machine
    memory = machine.get("memory")
    size = f", {format_size(memory)}" if isinstance(memory, int) else ""
    peers = [f"{name} ({version})" if version else name for name, version in findings.peers.items()]
    return [
        f"bkctl {findings.bkctl}, {findings.started_at}; {machine.get('processor')}, "
        f"{machine.get('cores')} cores{size}, {machine.get('system')}, "
        f"Python {machine.get('python')}.",
        f"Peers: {', '.join(peers) or 'none'}. Medians of {format_count(findings.runs, 'run')}.",
    ]


def _title(store: BenchmarkStore) -> str:
    rows = "" if store.rows is None else f"{format_count(store.rows, 'row')}, "
    return f"{store.name}: {rows}{format_size(store.size)} in {format_count(store.files, 'file')}"


def _rows(findings: Findings, store: BenchmarkStore) -> list[list[str]]:
    """Return the header and the rows of a store's table, omitting empty columns."""
    results = findings.of(store)
    ratios = {id(result): findings.ratios(result) for result in results}
    peers = list(dict.fromkeys(ratio.peer for each in ratios.values() for ratio in each))
    columns = [_columns(result, ratios[id(result)], peers) for result in results]
    names = [name for name in (columns[0] if columns else {}) if any(row[name] for row in columns)]
    return [names, *([row[name] for name in names] for row in columns)]


def _columns(result: Result, ratios: Sequence[Ratio], peers: Sequence[str]) -> dict[str, str]:
    working = result.working
    row = {
        "tool": result.tool,
        "backup": _BACKUPS[result.backup],
        "codec": result.codec or "",
        "jobs": str(result.jobs),
        "seconds": "" if result.seconds is None else f"{result.seconds.median:.2f}",
        "min-max": f"{working.min:.2f}-{working.max:.2f}",
        "whole*": f"{result.wall.median:.2f}",
        "records/s": "" if result.kvs is None else format_count(round(result.kvs / working.median)),
        "MB/s": f"{result.plain_bytes / working.median / 1e6:.1f}",
        "MiB": f"{result.peak / _MIB:.0f}",
    }
    by_peer = {ratio.peer: ratio for ratio in ratios}
    for peer in peers:
        ratio = by_peer.get(peer)
        own = ratio.seconds if ratio else None
        row[f"/{peer}"] = f"{own.median:.2f} ({own.min:.2f}-{own.max:.2f})" if own else ""
        row[f"/{peer}*"] = f"{ratio.wall.median:.2f}" if ratio else ""
    return row
