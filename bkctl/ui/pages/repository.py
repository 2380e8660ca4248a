"""Render a repository as an HTML page: its backup chains on a timeline, and their sizes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.text.size import format_size
from bkctl.repository.catalog.entries.summary import BackupState
from bkctl.ui.pages import html
from bkctl.ui.pages.html import ChartColumn
from bkctl.ui.pages.timeline import Timeline, format_end_date
from bkctl.ui.reports.catalogs import describe_problems
from bkctl.ui.terminal.human import format_count, format_duration

if TYPE_CHECKING:
    from bkctl.repository.catalog.chain import ChainNode
    from bkctl.repository.catalog.entries.summary import BackupSummary
    from bkctl.repository.catalog.listing import Catalog

_MAX_BACKUPS = 1000
_MAX_COLUMNS = 120
_MAX_PROBLEMS = 30


def repository_page(catalog: Catalog, now: float) -> str:
    """Return the HTML page that lists a repository's backups; `now` is in Unix seconds."""
    complete = [backup for backup in catalog.backups if backup.is_complete]
    facts = [backup.facts for backup in complete]
    found = [step for root in catalog.chains.roots for step in _walk(root)]
    listed = found[-_MAX_BACKUPS:]
    time = Timeline([node.backup for node, _ in listed])
    has_several = len({(each.cluster_id, each.store_id) for each in facts}) > 1
    bars = [time.bar(node.backup, _notes(node, has_several), depth) for node, depth in listed]
    older = len(found) - len(listed)
    return html.page(
        "Backups",
        catalog.url,
        [
            html.figures(
                [
                    (format_count(sum(each.is_whole for each in complete)), "complete backups"),
                    (format_size(sum(fact.size for fact in facts)), "stored"),
                    (format_count(sum(fact.total_kvs for fact in facts)), "records"),
                    (_age(complete, now), "since the newest backup"),
                ]
            ),
            html.section("Problems", html.lines(_list_problems(found)), look="bad"),
            html.section("Backup sizes, oldest first", _sizes(catalog)),
            html.section(
                "Timeline",
                html.bars(bars, time.axis()) or html.lines(["There are no backups here."], "dim"),
                html.lines([f"and {format_count(older, 'older backup')}"] if older else [], "dim"),
            ),
        ],
        now,
    )


def _walk(root: ChainNode) -> Iterator[tuple[ChainNode, int]]:
    """Yield a backup and all backups that depend on it, each with its indentation level."""
    left = [(root, 0)]
    while left:
        node, depth = left.pop()
        yield node, depth
        # A chain without branches needs no further indentation.
        deeper = depth + (depth == 0 or len(node.children) > 1)
        left += [(child, deeper) for child in reversed(node.children)]


def _notes(node: ChainNode, has_several_stores: bool) -> Iterator[str]:
    backup, facts = node.backup, node.backup.facts
    if has_several_stores and facts.store_id:
        yield f"store {facts.store_id}"
    if backup.marks.is_pinned:
        yield "pinned"
    yield from backup.marks.tags


def _list_problems(found: Sequence[tuple[ChainNode, int]]) -> Iterator[str]:
    lines = [
        f"{node.backup.name}: {'; '.join([node.backup.shown_state, *problems])}"
        for node, _ in found
        if (problems := [*describe_problems(node), *_describe_dependents(node)])
    ]
    yield from lines[-_MAX_PROBLEMS:]
    if len(lines) > _MAX_PROBLEMS:
        yield f"and {format_count(len(lines) - _MAX_PROBLEMS, 'older one')}"


def _describe_dependents(node: ChainNode) -> Iterator[str]:
    """Yield a note that says how many backups cannot be restored because this backup is corrupt."""
    if node.backup.state is BackupState.DAMAGED:
        count = sum(1 for _ in _walk(node)) - 1
        if count:
            yield f"required by {format_count(count, 'other backup')}"


def _sizes(catalog: Catalog) -> str:
    backups = [backup for backup in catalog.chains.oldest_first if backup.is_complete]
    backups = backups[-_MAX_COLUMNS:]
    most = max((backup.facts.size for backup in backups), default=0)
    if len(backups) < 3 or not most:
        return ""
    columns = [
        ChartColumn(
            backup.facts.size / most,
            f"{backup.name}: {format_size(backup.facts.size)}",
            "pale" if backup.facts.kind == "incr" else "",
        )
        for backup in backups
    ]
    meanings = (("", "full"), ("pale", "incremental"))
    ends = [format_end_date(backup) for backup in (backups[0], backups[-1])]
    return html.columns(columns, format_size(most), ends) + html.legend(meanings)


def _age(complete: Sequence[BackupSummary], now: float) -> str:
    newest = max((backup.created for backup in complete), default=0.0)
    return format_duration(now - newest) if newest else "?"
