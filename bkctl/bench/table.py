"""Format benchmark results as tables for a terminal or for a Markdown page."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.bench.results import (
    BKCTL,
    FULL,
    INCREMENTAL,
    READ_ALL,
    BenchmarkStore,
    Findings,
    ProductionFindings,
    Ratio,
    Result,
    Series,
)
from bkctl.codec.size import format_size
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page

_LEFT = ("tool", "backup", "codec", "command", "store")
_MIB = 1 << 20
_PEER = "refscan"
_BACKUPS = {FULL: "full", INCREMENTAL: "incremental", READ_ALL: "read all"}
_LEGEND = (
    "Times are those of whole processes, from start to exit. MiB: the peak memory of the largest "
    "process. /TOOL: bkctl's speed divided by that tool's."
)
BEGIN, END = "<!-- bench: begin -->", "<!-- bench: end -->"

_Row = dict[str, str]
"""The cells of a table row, by column heading."""


def print_findings(page: Page, findings: Findings) -> None:
    """Print the tables of each store, followed by the notes about skipped tools."""
    for line in (*_about(findings), _LEGEND):
        page.line(line)
    for store in findings.stores:
        page.line("")
        page.line(page.bold(_title(store)))
        _print_table(page, _tool_rows(findings, store))
        if rows := _command_rows(findings, store):
            page.line("")
            _print_table(page, rows)
    if production := findings.production:
        page.line("")
        page.line(page.bold(_production_title(production)))
        page.line(_about_production(production))
        _print_table(page, _step_rows(production))
    if findings.notes:
        page.line("")
    for note in findings.notes:
        page.line(f"note: {note}")


def markdown(findings: Findings) -> str:
    """Return Markdown tables that compare the commands with backup, and bkctl with refscan."""
    lines = _about(findings)
    for store in findings.stores:
        if rows := _command_rows(findings, store):
            lines += ["", f"**Commands** on {_title(store)}", "", *_markdown_table(rows)]
    if rows := _backup_rows(findings):
        lines += ["", "**Backup**", "", *_markdown_table(rows)]
    if findings.notes:
        lines += ["", *(f"- {note}" for note in findings.notes)]
    if production := findings.production:
        lines += ["", f"**Opening** a {_production_title(production)}"]
        lines += ["", _about_production(production), "", *_markdown_table(_step_rows(production))]
    return "\n".join(lines) + "\n"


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
    if not findings.stores:
        return []
    peers = [f"{name} ({version})" if version else name for name, version in findings.peers.items()]
    return [
        _circumstances(findings),
        f"Baselines: {', '.join(peers) or 'none'}. {_method(findings.runs, findings.from_disk)}",
    ]


def _circumstances(findings: Findings | ProductionFindings) -> str:
    machine = findings.machine
    memory = machine.get("memory")
    size = f", {format_size(memory)}" if isinstance(memory, int) else ""
    return (
        f"bkctl {findings.bkctl}, {findings.started_at}; {machine.get('processor')}, "
        f"{machine.get('cores')} cores{size}, {machine.get('system')}, "
        f"Python {machine.get('python')}."
    )


def _method(runs: int, from_disk: bool) -> str:
    cache = "cold" if from_disk else "warm"
    return f"Medians of {format_count(runs, 'run')}, with a {cache} page cache."


def _production_title(production: ProductionFindings) -> str:
    shape = production.shape
    return (
        f"production-shaped store: {format_size(shape.manifest)} of MANIFEST, "
        f"{format_count(shape.files, 'SST file')}, {format_size(shape.wal)} of WAL, "
        f"{format_size(shape.raft_log)} of Raft log, {format_count(shape.regions, 'Region')}, "
        f"{format_count(shape.tables, 'table')}"
    )


def _about_production(production: ProductionFindings) -> str:
    method = _method(len(production.steps[0].runs), production.from_disk)
    return f"{_circumstances(production)} {method}"


def _step_rows(production: ProductionFindings) -> list[_Row]:
    """Return a row for each command on the production-shaped store."""
    rows = []
    for result in production.steps:
        relative = production.relative_cpu(result)
        rows.append(
            {
                "command": result.step,
                "tool": BKCTL if result.tool == BKCTL else f"baseline: {production.baseline}",
                "jobs": str(production.jobs),
                "CPU s": f"{result.cpu.median:.1f}",
                "wall s": f"{result.wall.median:.1f}",
                "MiB": f"{result.peak / _MIB:.0f}",
                "temporary MiB": f"{result.temporary / _MIB:.0f}",
                "unflushed MiB": f"{production.unflushed / _MIB:.0f}",
                "CPU / baseline": "" if relative is None else f"{relative:.2f}",
            }
        )
    return rows


def _title(store: BenchmarkStore) -> str:
    rows = "" if store.rows is None else f"{format_count(store.rows, 'row')}, "
    return f"{store.name}: {rows}{format_size(store.size)} in {format_count(store.files, 'file')}"


def _headings(rows: Sequence[_Row]) -> list[str]:
    """Return the headings of the columns that have a value in any row."""
    return [name for name in (rows[0] if rows else {}) if any(row[name] for row in rows)]


def _print_table(page: Page, rows: Sequence[_Row]) -> None:
    widths = {name: max(len(name), *(len(row[name]) for row in rows)) for name in _headings(rows)}
    for row in ({name: name for name in widths}, *rows):
        cells = [
            row[name].ljust(width) if name in _LEFT else row[name].rjust(width)
            for name, width in widths.items()
        ]
        page.line("  ".join(cells))


def _markdown_table(rows: Sequence[_Row]) -> list[str]:
    headings = _headings(rows)
    rule = ["---" if name in _LEFT else "---:" for name in headings]
    body = [[row[name].replace("|", "\\|") for name in headings] for row in rows]
    return [f"| {' | '.join(cells)} |" for cells in (headings, rule, *body)]


def _command_rows(findings: Findings, store: BenchmarkStore) -> list[_Row]:
    """Return the table rows that compare a full backup of `store` with bkctl's other commands.

    The result is empty if no other command was measured on that store.
    """
    results = [each for each in findings.commands if each.store == store.name]
    rows = [
        _command_row(each.command, each.jobs, each.kvs, each, findings.relative_cpu(each))
        for each in results
    ]
    if rows and (backup := findings.reference_backup(store.name)):
        rows.insert(0, _command_row("backup", backup.jobs, backup.kvs or 0, backup, 1))
    return rows


def _command_row(name: str, jobs: int, kvs: int, series: Series, relative: float | None) -> _Row:
    return {
        "command": name,
        "jobs": str(jobs),
        "pairs": format_count(kvs),
        "CPU s": f"{series.cpu.median:.2f}",
        "wall s": f"{series.wall.median:.2f}",
        "MiB": f"{series.peak / _MIB:.0f}",
        "CPU per pair / backup": "" if relative is None else f"{relative:.1f}",
    }


def _tool_rows(findings: Findings, store: BenchmarkStore) -> list[_Row]:
    """Return a row for each tool and combination of settings that backed up `store`."""
    results = findings.of(store)
    peers = list(dict.fromkeys(ratio.peer for each in results for ratio in findings.ratios(each)))
    return [
        {
            "tool": result.tool,
            "backup": _BACKUPS[result.backup],
            "codec": result.codec or "",
            "jobs": str(result.jobs),
            "wall s": f"{result.wall.median:.2f}",
            "min-max": f"{result.wall.min:.2f}-{result.wall.max:.2f}",
            "CPU s": f"{result.cpu.median:.2f}",
            "MB/s": _speed(result),
            "MiB": f"{result.peak / _MIB:.0f}",
            "output MB": _output(result),
            **{f"/{peer}": _ratio(findings.ratios(result), peer) for peer in peers},
        }
        for result in results
    ]


def _backup_rows(findings: Findings) -> list[_Row]:
    """Return a row for each store and backup type, with bkctl's results for the first codec."""
    own = [result for result in findings.results if result.tool == BKCTL]
    groups: dict[tuple[str, str], dict[int, Result]] = {}
    for result in own:
        if result.codec == own[0].codec:
            groups.setdefault((result.store, result.backup), {})[result.jobs] = result
    rows = []
    for (store, backup), by_jobs in groups.items():
        row = {"store": store, "backup": _BACKUPS[backup]}
        for jobs in sorted({result.jobs for result in own}):
            found, workers = by_jobs.get(jobs), format_count(jobs, "worker")
            row[f"MB/s, {workers}"] = _speed(found) if found else ""
            row[f"/{_PEER}, {workers}"] = _ratio(findings.ratios(found), _PEER) if found else ""
        last = by_jobs[max(by_jobs)]
        baseline = findings.baseline(last, _PEER)
        row["output MB"] = _output(last)
        row[f"{_PEER} output MB"] = _output(baseline) if baseline else ""
        row["MiB"] = f"{max(result.peak for result in by_jobs.values()) / _MIB:.0f}"
        rows.append(row)
    return rows


def _speed(result: Result) -> str:
    return f"{result.plain_bytes / result.wall.median / 1e6:.0f}"


def _output(result: Result) -> str:
    return f"{result.size / 1e6:.1f}"


def _ratio(ratios: Sequence[Ratio], peer: str) -> str:
    """Format bkctl's speed relative to `peer`, with its range; return "" if it was not measured."""
    wall = next((ratio.wall for ratio in ratios if ratio.peer == peer), None)
    return f"{wall.median:.2f} ({wall.min:.2f}-{wall.max:.2f})" if wall else ""
