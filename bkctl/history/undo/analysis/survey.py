"""Finds the tables that the selected transactions changed, and whether they can be reverted."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence, Set

from msgspec import Struct

from bkctl.history.model import HasGaps, History, Version
from bkctl.history.schemas import Definition, PhysicalTable
from bkctl.history.undo.analysis.kept_rows import KeptRows
from bkctl.history.undo.analysis.restored import describe_older_commits
from bkctl.history.undo.rules.aftereffects import describe_successor
from bkctl.history.undo.rules.constraints import Reference
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.partial_indexes import without_partial_indexes
from bkctl.tidb.schema.table_info import Name, read_foreign_keys, read_model
from bkctl.tidb.schema.table_info_header import CONDITION

_HAS_CONDITION = re.compile(CONDITION.encode() + rb'": ?"[^"]')


class UndoRequest(Struct, frozen=True):
    """The commits to revert: all up to `end_ts`, or only those of the transactions `txns`.

    `has_same_keys` is the user's statement that no transaction has changed a row's primary key,
    and `ignores_locks` that a later transaction which only locked a row did not mean to set it.
    """

    txns: frozenset[int]
    end_ts: int
    overwrites: bool = False
    has_same_keys: bool = False
    ignores_locks: bool = False

    def selects(self, version: Version) -> bool:
        """Return whether a version is one of the commits to revert."""
        return version.commit_ts <= self.end_ts and (not self.txns or version.start_ts in self.txns)


class Survey(Struct):
    """Whether the commits to revert changed a table, and whether the table can be reverted.

    `txns` are the requested transactions that changed it. `obstacle` is why it cannot be reverted.

    `successor` describes another table that has taken the name under which this one was changed.
    """

    is_changed: bool = False
    txns: set[int] = set()
    obstacle: str = ""
    successor: str = ""
    plan_bytes: int = 0
    """About how much temporary space its plan takes."""


def by_name(tables: Iterable[PhysicalTable]) -> dict[str, list[PhysicalTable]]:
    """Group tables and partitions by their latest full table name, including dropped tables."""
    found = defaultdict(list)
    for table in tables:
        found[table.definitions[-1].info.full_name].append(table)
    return dict(found)


def references(tables: Sequence[PhysicalTable]) -> list[Reference]:
    """Return the enforced foreign keys of the tables that exist at the end of the history."""
    newest = (table.definitions[-1].info for table in tables if table.until is None)
    infos = {each.id: each for each in newest if not each.problem}.values()
    named = {each.full_name.lower(): each for each in infos}

    def source(database: str, name: str, columns: Iterable[Name] | None) -> str:
        info = named.get(f"{database}.{name}".lower())
        return quoted(database, name) + (_index_hint(info, columns or ()) if info else "")

    return [
        Reference(
            info.full_name.lower(),
            tuple(each.folded for each in key.cols or ()),
            f"{key.database.text or info.database.name}.{key.table.text}".lower(),
            tuple(each.folded for each in key.ref_cols or ()),
            source(info.database.name, info.name, key.cols),
            source(key.database.text or info.database.name, key.table.text, key.ref_cols),
        )
        for info in infos
        for key in read_foreign_keys(info)
        if key.is_enforced
    ]


def _index_hint(info: TableInfo, columns: Iterable[Name]) -> str:
    """Return the index hint for a query that finds rows by their values in `columns`."""
    if not _HAS_CONDITION.search(info.stored):  # Parsing all related tables would be slow.
        return ""
    model = read_model(info.document, info.full_name)
    return without_partial_indexes(model, {each.folded for each in columns})


def survey(
    rows: KeptRows,
    parts: Sequence[PhysicalTable],
    request: UndoRequest,
    live: LiveTables | None,
    names: Set[str],
    restored_ts: int,
    *,
    is_read: bool,
) -> Survey:
    """Determine whether the requested commits changed a table, and whether it can be reverted.

    Rows move between the partitions `parts`, so an obstacle in one partition applies to all.

    `names` are the names of the tables that exist at the end, in lowercase. The commits before
    `restored_ts` come from a restore. `is_read` is False if the history is known to have none of
    the requested commits for this table.
    """
    found, history = Survey(), rows.history
    for part in parts:
        if isinstance(history, HasGaps):
            found.obstacle = found.obstacle or history.unobserved(part.id)
        definitions: set[Definition] = set()
        is_copy = is_restored = False
        lacks_history = not request.txns and history.start_ts < part.backup_ts
        for row in rows.read(part) if is_read else ():
            value, size = row.before, 0
            for version in row.versions:
                if version.is_lock:
                    continue
                if request.selects(version) and (version.value != value or row.doubt):
                    definitions.add(part.at(version.commit_ts))
                    is_copy |= version.commit_ts < part.definitions[0].since
                    lacks_history |= version.commit_ts <= part.loaded_until
                    size = size or _plan_bytes(len(value or b""), len(version.value or b""))
                    is_restored |= version.commit_ts < restored_ts
                    if request.txns:
                        found.txns.add(version.start_ts)
                value = version.value
            found.plan_bytes += size
        found.is_changed |= bool(definitions)
        if is_restored:
            found.obstacle = found.obstacle or describe_older_commits(restored_ts)
        is_loading = part.loader or (part.import_at_start and not request.txns)
        if lacks_history or (definitions and is_loading):
            found.obstacle = found.obstacle or part.describe_restore()
        found.obstacle = found.obstacle or _find_obstacle(
            history, part, request, definitions, live, is_copy=is_copy
        )
        if definitions and not found.successor:
            since = 0 if history.is_net else min(each.since for each in definitions)
            found.successor = describe_successor(part, since, names)
    return found


def _plan_bytes(before: int, after: int) -> int:
    """Estimate a row's space: its values are stored as writes, as a decision and as statements."""
    return 600 + 3 * (before + after) + 4 * max(before, after)


def _find_obstacle(
    history: History,
    table: PhysicalTable,
    request: UndoRequest,
    definitions: set[Definition],
    live: LiveTables | None,
    *,
    is_copy: bool,
) -> str:
    """Return why the changes to a table or partition cannot be reverted, or "" if they can.

    `definitions` are the table definitions under which the changes were committed. `is_copy` means
    that DDL copied the rows there during the time range.
    """
    first, gone = table.definitions[0], "the table was dropped, truncated or repartitioned"
    is_original = first.since <= history.start_ts
    if not request.txns and is_original and table.until and table.until <= request.end_ts:
        return f"{gone} in this time range, and undo does not revert DDL"
    in_range = {each.info.id for each in table.definitions if each.since <= request.end_ts}
    if not request.txns and len(in_range) > 1:
        return "a partition was exchanged in this time range, and undo does not revert DDL"
    if not definitions:
        return ""
    if is_copy and not history.is_net:
        return "DDL copied the table's rows to a new partition or table in this time range"
    if table.until:
        return gone
    if live and (difference := live.describe_difference(table)):
        return difference
    if history.is_net:
        return table.describe_conversion(first)
    return table.describe_exchange(min(definitions, key=lambda each: each.since))
