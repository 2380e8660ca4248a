"""Gives a row another row ID if its own cannot be inserted, and recognizes the row under that ID.

The substitute is the old ID with the sign bit set. TiDB never allocates a negative row ID and
raises no counter for it, and a repeated undo arrives at the same one.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from bkctl.history.model import History, KeyHistory, Version
from bkctl.history.schemas import PhysicalTable
from bkctl.history.undo.analysis.kept_rows import KeptRows
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart

_SIGN_BIT = 1 << 63
_FIRST_POSITIVE = b"\x80"


def row_id_of(key: bytes) -> int:
    """Return the row ID in the key of a table without a clustered primary key."""
    return int.from_bytes(key[RECORD_SIZE:], "big") - _SIGN_BIT


def substitute(row_id: int) -> int:
    """Return the row ID to insert in place of one that would exhaust the table's ID counter."""
    return row_id - _SIGN_BIT


def has_substitutes(rows: KeptRows, table: PhysicalTable) -> bool:
    """Return whether an earlier undo re-inserted a row of `table` under a replacement row ID."""
    if table.definitions[-1].model.is_clustered:
        return False
    if (kept := rows.kept(table)) is not None:
        return any(each.key[RECORD_SIZE:] < _FIRST_POSITIVE for each in kept)
    return next(_substituted(rows.history, table), None) is not None


def rows_by_original_id(history: History, table: PhysicalTable) -> Iterator[KeyHistory]:
    """Yield each changed row's history, including versions under a row ID that an undo assigned."""
    rows, others = TablePart(table.id), _substituted(history, table)
    other = next(others, None)
    for own in history.changed(rows.prefix + _FIRST_POSITIVE, rows.end):
        while other is not None and other.key < own.key:
            yield other
            other = next(others, None)
        if other is not None and other.key == own.key:
            yield replace(own, before=own.before or other.before, versions=_merged(own, other))
            other = next(others, None)
        else:
            yield own
    if other is not None:
        yield other
        yield from others


def _substituted(history: History, table: PhysicalTable) -> Iterator[KeyHistory]:
    prefix = TablePart(table.id).prefix
    for row in history.changed(prefix, prefix + _FIRST_POSITIVE):
        yield replace(row, key=prefix + (row_id_of(row.key) + 2 * _SIGN_BIT).to_bytes(8, "big"))


def _merged(one: KeyHistory, other: KeyHistory) -> Iterator[Version]:
    """Merge a row's versions under its original and its replacement row ID, in commit order.

    A commit that has written both keys has moved the row.
    """
    commit_ts = attrgetter("commit_ts")
    for _, same in groupby(heapq.merge(one.versions, other.versions, key=commit_ts), commit_ts):
        yield min(same, key=lambda each: (each.is_lock, each.value is None))
