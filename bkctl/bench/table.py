"""Format benchmark results as tables for a terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from bkctl.bench.results import (
    FULL,
    INCREMENTAL,
    READ_ALL,
    BenchmarkStore,
    Findings,
    Ratio,
    Result,
    Series,
)
from bkctl.codec.text.size import format_size
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page

TEXT_COLUMNS = ("tool", "backup", "codec", "command", "store")
MIB = 1 << 20
BACKUP_NAMES = {FULL: "full", INCREMENTAL: "incremental", READ_ALL: "read all"}
_LEGEND = (
    "Times are those of whole processes, from start to exit. MiB: the peak memory of the largest "
    "process. /TOOL: bkctl's speed divided by that tool's."
)

Row = dict[str, str]
"""The cells of a table row, by column heading."""


def print_findings(page: Page, findings: Findings) -> None:
    """Print the tables of each store, followed by the notes about skipped tools."""
    for line in (*about(findings), _LEGEND):
        page.line(line)
    for store in findings.stores:
        page.line("")
        page.line(page.bold(store_title(store)))
        _print_table(page, _tool_rows(findings, store))
        if rows := command_rows(findings, store):
            page.line("")
            _print_table(page, rows)
    if findings.notes:
        page.line("")
    for note in findings.notes:
        page.line(f"note: {note}")


def about(findings: Findings) -> list[str]:
    """Return the lines that say how the results were measured."""
    if not findings.stores:
        return []
    peers = [f"{name} ({version})" if version else name for name, version in findings.peers.items()]
    return [
        circumstances(findings.bkctl, findings.started_at, findings.machine),
        f"Baselines: {', '.join(peers) or 'none'}. {method(findings.runs, findings.from_disk)}",
    ]


def circumstances(version: str, started_at: str, machine: Mapping[str, str | int]) -> str:
    """Return the line that says which bkctl was measured, when, and on what machine."""
    memory = machine.get("memory")
    size = f", {format_size(memory)}" if isinstance(memory, int) else ""
    return (
        f"bkctl {version}, {started_at}; {machine.get('processor')}, "
        f"{machine.get('cores')} cores{size}, {machine.get('system')}, "
        f"Python {machine.get('python')}."
    )


def method(runs: int, from_disk: bool) -> str:
    """Return the sentence that says how many runs were measured, and with what page cache."""
    cache = "cold" if from_disk else "warm"
    return f"Medians of {format_count(runs, 'run')}, with a {cache} page cache."


def store_title(store: BenchmarkStore) -> str:
    """Return a store's name and size."""
    rows = "" if store.rows is None else f"{format_count(store.rows, 'row')}, "
    return f"{store.name}: {rows}{format_size(store.size)} in {format_count(store.files, 'file')}"


def headings_of(rows: Sequence[Row]) -> list[str]:
    """Return the headings of the columns that have a value in any row."""
    return [name for name in (rows[0] if rows else {}) if any(row[name] for row in rows)]


def _print_table(page: Page, rows: Sequence[Row]) -> None:
    widths = {name: max(len(name), *(len(row[name]) for row in rows)) for name in headings_of(rows)}
    for row in ({name: name for name in widths}, *rows):
        cells = [
            row[name].ljust(width) if name in TEXT_COLUMNS else row[name].rjust(width)
            for name, width in widths.items()
        ]
        page.line("  ".join(cells))


def command_rows(findings: Findings, store: BenchmarkStore) -> list[Row]:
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


def _command_row(name: str, jobs: int, kvs: int, series: Series, relative: float | None) -> Row:
    return {
        "command": name,
        "jobs": str(jobs),
        "pairs": format_count(kvs),
        "CPU s": f"{series.cpu.median:.2f}",
        "wall s": f"{series.wall.median:.2f}",
        "MiB": f"{series.peak / MIB:.0f}",
        "CPU per pair / backup": "" if relative is None else f"{relative:.1f}",
    }


def _tool_rows(findings: Findings, store: BenchmarkStore) -> list[Row]:
    """Return a row for each tool and combination of settings that backed up `store`."""
    results = findings.of(store)
    peers = list(dict.fromkeys(ratio.peer for each in results for ratio in findings.ratios(each)))
    return [
        {
            "tool": result.tool,
            "backup": BACKUP_NAMES[result.backup],
            "codec": result.codec or "",
            "jobs": str(result.jobs),
            "wall s": f"{result.wall.median:.2f}",
            "min-max": f"{result.wall.min:.2f}-{result.wall.max:.2f}",
            "CPU s": f"{result.cpu.median:.2f}",
            "MB/s": speed(result),
            "MiB": f"{result.peak / MIB:.0f}",
            "output MB": output_size(result),
            **{f"/{peer}": speed_ratio(findings.ratios(result), peer) for peer in peers},
        }
        for result in results
    ]


def speed(result: Result) -> str:
    """Format a backup's speed in MB/s of keys and values."""
    return f"{result.plain_bytes / result.wall.median / 1e6:.0f}"


def output_size(result: Result) -> str:
    """Format the size of a backup's output in MB."""
    return f"{result.size / 1e6:.1f}"


def speed_ratio(ratios: Sequence[Ratio], peer: str) -> str:
    """Format bkctl's speed relative to `peer`, with its range; return "" if it was not measured."""
    wall = next((ratio.wall for ratio in ratios if ratio.peer == peer), None)
    return f"{wall.median:.2f} ({wall.min:.2f}-{wall.max:.2f})" if wall else ""
