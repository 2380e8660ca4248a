"""Prints what `bkctl restore --tidb --replace` has done with the cluster's own tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from bkctl.commands.restore import damage_report
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page

if TYPE_CHECKING:
    from bkctl.restore.tidb.model import Replacement

_MAX_SHOWN = 50


def replacement_fields(done: Replacement | None) -> dict[str, object]:
    """Return the JSON field `replace`, or nothing without --replace."""
    if done is None:
        return {}
    own = {
        "tables": [{"name": name, "kept_as": kept} for name, kept in done.tables.items()],
        "why_kept": done.why_kept,
        "drop": done.drop,
        "children": list(done.children),
        "not_in_backup": list(done.staying),
    }
    return {"replace": own}


def print_replacement(page: Page, done: Replacement | None, *, dry_run: bool) -> None:
    """Print which tables were replaced, which stay, and how to drop the old ones."""
    if done is None:
        return
    were = "would be" if dry_run else "were"
    if gone := [name for name, kept in done.tables.items() if not kept]:
        page.line(f"These {were} replaced, and the old ones dropped: {_listed(gone)}")
    if kept := [f"{name} (as {kept})" for name, kept in done.tables.items() if kept]:
        why = f", because {done.why_kept}" * bool(done.why_kept)
        page.line(f"These {were} replaced, and the old ones kept{why}: {_listed(kept)}")
    if done.children:
        page.line(f"Foreign keys of these {were} moved to the new tables: {_listed(done.children)}")
    if done.staying:
        tables = format_count(len(done.staying), "table")
        page.line(f"The backup lacks {tables}, left unchanged: {_listed(done.staying)}")
    if done.drop:
        page.line("Kept tables have no TTL and no foreign keys. To drop them, run:")
        damage_report.print_sql(page, [done.drop])


def _listed(names: Sequence[str]) -> str:
    more = len(names) - _MAX_SHOWN
    return ", ".join(names[:_MAX_SHOWN]) + f" and {more:,} more (see --json)" * (more > 0)
