"""Write the tables and the chart of docs/benchmark.md from saved results (`make bench-docs`)."""

from __future__ import annotations

import json
from pathlib import Path

from bkctl.bench.results import BKCTL, Findings, Result, is_comparable
from bkctl.bench.table import (
    BACKUP_NAMES,
    MIB,
    Row,
    about,
    command_rows,
    output_size,
    speed,
    speed_ratio,
    store_title,
)
from bkctl.ui.terminal.human import format_count
from tests.bench.chart import draw
from tests.bench.markdown import markdown_table
from tests.bench.production.results import ProductionFindings, parse_production
from tests.bench.saved_results import parse_findings

BEGIN, END = "<!-- bench: begin -->", "<!-- bench: end -->"
DOCS = Path(__file__).parents[2] / "docs"
_PEER = "refscan"


def markdown(findings: Findings) -> str:
    """Return Markdown tables that compare the commands with backup, and bkctl with refscan."""
    lines = about(findings)
    for store in findings.stores:
        if rows := command_rows(findings, store):
            lines += ["", f"**Commands** on {store_title(store)}", "", *markdown_table(rows)]
    if rows := _backup_rows(findings):
        lines += ["", "**Backup**", "", *markdown_table(rows)]
    if findings.notes:
        lines += ["", *(f"- {note}" for note in findings.notes)]
    return "\n".join(lines) + "\n"


def put_into(page: str, findings: Findings, production: ProductionFindings) -> str:
    """Return `page` with new tables between its markers. Raise ValueError if one is missing."""
    before, begin, rest = page.partition(BEGIN + "\n")
    _, end, after = rest.partition(END)
    if not end:
        raise ValueError(f"the page needs the lines {BEGIN} and {END} around its tables")
    return f"{before}{begin}\n{markdown(findings)}\n{production.markdown()}\n{end}{after}"


def _backup_rows(findings: Findings) -> list[Row]:
    """Return a row for each store and backup type, with bkctl's results for the first codec."""
    own = [result for result in findings.results if result.tool == BKCTL]
    peers = [result for result in findings.results if result.tool == _PEER]
    groups: dict[tuple[str, str], dict[int, Result]] = {}
    for result in own:
        if result.codec == own[0].codec:
            groups.setdefault((result.store, result.backup), {})[result.jobs] = result
    rows = []
    for (store, backup), by_jobs in groups.items():
        row = {"store": store, "backup": BACKUP_NAMES[backup]}
        for jobs in sorted({result.jobs for result in own}):
            found, workers = by_jobs.get(jobs), format_count(jobs, "worker")
            row[f"MB/s, {workers}"] = speed(found) if found else ""
            row[f"/{_PEER}, {workers}"] = (
                speed_ratio(findings.ratios(found), _PEER) if found else ""
            )
        last = by_jobs[max(by_jobs)]
        baseline = next((e for e in peers if is_comparable(last, e)), None)
        row["output MB"] = output_size(last)
        row[f"{_PEER} output MB"] = output_size(baseline) if baseline else ""
        row["MiB"] = f"{max(result.peak for result in by_jobs.values()) / MIB:.0f}"
        rows.append(row)
    return rows


def write_page(docs: Path) -> None:
    """Update the page and the chart in `docs` from the results that are saved there."""
    findings = parse_findings(json.loads((docs / "benchmark.json").read_bytes()))
    production = parse_production(json.loads((docs / "benchmark-production.json").read_bytes()))
    page = docs / "benchmark.md"
    page.write_text(put_into(page.read_text("utf-8"), findings, production), "utf-8")
    (docs / "benchmark.svg").write_text(draw(findings), "utf-8")


if __name__ == "__main__":
    write_page(DOCS)
