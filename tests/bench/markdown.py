"""Format a table of benchmark results as Markdown."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.bench.table import TEXT_COLUMNS, Row, headings_of


def markdown_table(rows: Sequence[Row]) -> list[str]:
    headings = headings_of(rows)
    rule = ["---" if name in TEXT_COLUMNS else "---:" for name in headings]
    body = [[row[name].replace("|", "\\|") for name in headings] for row in rows]
    return [f"| {' | '.join(cells)} |" for cells in (headings, rule, *body)]
