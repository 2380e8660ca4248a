"""Format a repository's list of backups as text and as JSON.

`list` draws each backup chain as a tree:

    20261123T101500.000Z-full       complete   2h03m  …
    └─ 20261123T111500.000Z-incr    complete   1h03m  …
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.text.size import format_size
from bkctl.repository.backup_dir.pins_tags import NO_MARKS
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.ui.reports.backups import describe_window, summary_document
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.rows import Row, print_rows

if TYPE_CHECKING:
    from bkctl.repository.catalog.chain import ChainNode
    from bkctl.repository.catalog.listing import Catalog
    from bkctl.ui.terminal.output import Page

_MAX_LEAD = 32 * 3
# Beyond this indentation, a chain without branches is drawn straight down.
_STRAIGHT_LEAD = 3
_COLUMNS = (
    "backup",
    "state",
    "store",
    "cluster",
    "age",
    "kind",
    "br",
    "size",
    "files",
    "kvs",
    "tags",
)


def catalog_document(catalog: Catalog) -> dict[str, object]:
    """Return the JSON document that `list --json` prints.

    It has a summary of each backup, and the total files, bytes and key-value pairs of the complete
    backups.
    """
    complete = [backup for backup in catalog.backups if backup.is_complete]
    return {
        "storage": catalog.url,
        "backups": [_summary_document(catalog, backup) for backup in catalog.backups],
        "totals": {
            "backups": len(complete),
            "files": sum(backup.facts.files for backup in complete),
            "size": sum(backup.facts.size for backup in complete),
            "total_kvs": sum(backup.facts.total_kvs for backup in complete),
            "total_bytes": sum(backup.facts.total_bytes for backup in complete),
        },
    }


def _summary_document(catalog: Catalog, backup: BackupSummary) -> dict[str, object]:
    base = catalog.chains.base_of(backup)
    return {
        **summary_document(backup),
        "base": base.name if base else None,
        "orphan": catalog.chains.is_orphan(backup),
    }


def print_catalog(page: Page, catalog: Catalog, now: float) -> None:
    """Print a repository's backup chains as trees, followed by the total size and counts.

    `now` is the current Unix time, from which each backup's age is computed.
    """
    if not catalog.backups:
        page.line(f"{catalog.url}: no backups")
        return
    columns = _columns(catalog)
    rows = [row for root in catalog.chains.roots for row in _tree_rows(root, now, columns)]
    print_rows(page, columns, rows)
    page.line(_totals(catalog))


def _columns(catalog: Catalog) -> tuple[str, ...]:
    """Choose the columns of the backup list, omitting those that are the same for every backup."""
    facts = [backup.facts for backup in catalog.backups]
    clusters = {each.cluster_id for each in facts if each.cluster_id}
    stores = {(each.cluster_id, each.store_id) for each in facts if each.cluster_id}
    readers = {(each.layout, each.least_br) for each in facts if each.layout}
    is_marked = any(backup.marks != NO_MARKS for backup in catalog.backups)
    needless = {
        *(() if is_marked else ("tags",)),
        *(("store",) if len(stores) < 2 else ()),
        *(("br",) if len(readers) < 2 and not any(least for _, least in readers) else ()),
        *(("cluster",) if len(clusters) < 2 else ()),
    }
    return tuple(column for column in _COLUMNS if column not in needless)


def _tree_rows(root: ChainNode, now: float, columns: Sequence[str]) -> Iterator[Row]:
    """Yield the rows of the backup list for one backup and all backups that depend on it."""
    # A stack of (node, tree prefix of its own row, tree prefix of the rows below it).
    left = [(root, "", "")]
    while left:
        node, branch, lead = left.pop()
        yield _tree_row(node, now, branch, lead, columns)
        for child in reversed(node.children):
            is_last = child is node.children[-1]
            drawn, below = ("└─ ", "   ") if is_last else ("├─ ", "│  ")
            # Limit the indentation, or every line of a long chain would be longer than the last.
            is_straight = len(node.children) == 1 and len(child.children) == 1
            most = _STRAIGHT_LEAD if is_straight else _MAX_LEAD
            deeper = lead + below if len(lead) < most else lead
            left.append((child, lead + drawn, deeper))


def _tree_row(node: ChainNode, now: float, branch: str, lead: str, columns: Sequence[str]) -> Row:
    backup, facts, marks = node.backup, node.backup.facts, node.backup.marks
    texts = {
        "backup": f"{branch}{backup.name}",
        "state": "running" if backup.is_running else backup.shown_state,
        "store": _store(backup),
        "cluster": str(facts.cluster_id or ""),
        "age": format_duration(now - backup.created) if backup.created else "",
        "kind": facts.kind,
        "br": f"{facts.layout} {facts.least_br}+" if facts.least_br else facts.layout,
        "size": format_size(facts.size) if facts.files else "",
        "files": format_count(facts.files) if facts.files or backup.is_complete else "",
        "tags": ", ".join((*(("pinned",) if marks.is_pinned else ()), *marks.tags)),
        "kvs": format_count(facts.total_kvs) if facts.total_kvs or backup.is_complete else "",
    }
    cells = tuple(texts[column] for column in columns)
    inner = lead + ("│  " if node.children else "   ")
    return Row(cells, tuple(f"{inner}{remark}" for remark in _remarks(node)))


def _store(backup: BackupSummary) -> str:
    if backup.facts.store_id:
        return str(backup.facts.store_id)
    return "several" if backup.claim and backup.claim.is_of_several else ""


def _remarks(node: ChainNode) -> Iterator[str]:
    backup, facts = node.backup, node.backup.facts
    if facts.end_ts and backup.state is not BackupState.UNFINISHED:
        if facts.start_ts:
            yield describe_window(backup)
            yield f"TSO {facts.start_ts} to {facts.end_ts}"
        else:
            yield f"{describe_window(backup)} (TSO {facts.end_ts})"
    if backup.key_check:
        yield f"needs the key with the fingerprint {backup.key_check}"
    if facts.br_tables is not None or facts.tables:
        yield redaction.text(facts.scope.describe())
    yield from describe_problems(node)


def describe_problems(node: ChainNode) -> Iterator[str]:
    """Yield one line of text for each problem that the backup list shows for a backup.

    Examples are that the backup is unfinished, or that the base backup it depends on is missing.
    """
    backup = node.backup
    if backup.state is BackupState.UNFINISHED and backup.claimed_by:
        stopped = "; that run has ended" if backup.is_running is False else ""
        yield f"started by {backup.claimed_by}{stopped}"
    if backup.remark:
        yield backup.remark
    if node.is_orphan:
        same = " of the same databases" if backup.facts.br_tables else ""
        needed = (
            f"a base backup{same} that ends at {backup.facts.start_ts}, or an earlier backup "
            "in its chain"
        )
        yield f"needs {needed}; that backup is missing or unreadable"


def _totals(catalog: Catalog) -> str:
    complete = [backup for backup in catalog.backups if backup.is_complete]
    partial = sum(backup.facts.is_partial for backup in complete)
    parts = [format_count(len(complete) - partial, "complete backup")]
    if partial:
        parts.append(f"{format_count(partial)} partial")
    for state in (each for each in BackupState if each is not BackupState.COMPLETE):
        count = sum(backup.state is state for backup in catalog.backups)
        if count:
            parts.append(f"{format_count(count)} {state.value}")
    facts = [backup.facts for backup in complete]
    parts.append(format_size(sum(fact.size for fact in facts)))
    parts.append(format_count(sum(fact.files for fact in facts), "file"))
    parts.append(format_count(sum(fact.total_kvs for fact in facts), "kv"))
    return "total: " + ", ".join(parts)
