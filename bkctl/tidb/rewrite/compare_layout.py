"""Determines whether rows and index entries from a backup still match a table's schema.

Only the parts that affect keys and values are compared: column IDs and types, indexes and
partitions. Names, comments and defaults may have changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from bkctl.tidb.schema.meta_reader import Document, TableInfo, objects_in
from bkctl.tidb.schema.table_info import BECOMES_NOT_NULL
from bkctl.tidb.schema.table_info_header import CONDITION, CONDITION_IN_8_5
from bkctl.user_data import private

_PUBLIC = 5
# The column flags NOT NULL and UNSIGNED.
_FLAGS = 1 | 32
_TYPE = ("Tp", "Flen", "Decimal", "Charset", "Collate", "Elems", "Array")
_INDEX = ("is_unique", "is_primary", "is_global", "mv_index", CONDITION, CONDITION_IN_8_5)
_HANDLE = ("pk_is_handle", "is_common_handle", "common_handle_version")


def has_rows(table: TableInfo) -> bool:
    """Return whether `table` stores rows, that is, whether it is neither a view nor a sequence."""
    return not (table.document.get("view") or table.document.get("sequence"))


def is_cached(table: TableInfo) -> bool:
    """Return whether TiDB serves the table's rows from memory (ALTER TABLE ... CACHE)."""
    return bool(table.document.get("cache_table_status"))


def change_between(in_backup: TableInfo, current: TableInfo) -> str:
    """Describe a schema change that prevents restoring backed-up rows into an existing table.

    `in_backup` is the table's definition in the backup, and `current` is its definition in the
    cluster. Return the first change found, such as "column c was added", or "" if there is none.
    """
    if loader := current.loader:
        return f"{loader} is loading the table right now"
    if loader := in_backup.loader:
        return f"{loader} was still loading the table when the backup was taken"
    if is_changing(current) or any(map(_is_narrowing, objects_in(current.document, "cols"))):
        return "an ALTER TABLE is running on the table right now"
    if is_changing(in_backup):
        return "an ALTER TABLE was running on the table when the backup was taken"
    for what, member, name, signature in (
        ("column", "cols", "name", _column),
        ("index", "index_info", "idx_name", _index),
    ):
        before = {each.get("id"): each for each in objects_in(in_backup.document, member)}
        after = {each.get("id"): each for each in objects_in(current.document, member)}
        for document in (after[key] for key in after.keys() - before.keys()):
            return f"{what} {private(_name(document, name))} was added"
        for document in (before[key] for key in before.keys() - after.keys()):
            return f"{what} {private(_name(document, name))} was dropped"
        for key, document in before.items():
            if signature(document, in_backup) != signature(after[key], current):
                return f"{what} {private(_name(document, name))} was changed"
    if _select_members(in_backup.document, _HANDLE) != _select_members(current.document, _HANDLE):
        return "the primary key was changed"
    if in_backup.physical_ids != current.physical_ids:
        return "the partitions were changed"
    return ""


def is_changing(table: TableInfo) -> bool:
    """Return whether a schema change of the table is in progress."""
    document = table.document
    parts = [document, *objects_in(document, "cols"), *objects_in(document, "index_info")]
    if any(part.get("state") != _PUBLIC for part in parts):
        return True
    partition = document.get("partition")
    if not isinstance(partition, dict):
        return False
    return bool(partition.get("adding_definitions") or partition.get("dropping_definitions"))


def _is_narrowing(column: Document) -> bool:
    """Return whether MODIFY COLUMN is checking a column's values, which leaves it public."""
    kind = column.get("type")
    flags = kind.get("Flag") if isinstance(kind, dict) else 0
    return bool(
        column.get("changing_type") or (isinstance(flags, int) and flags & BECOMES_NOT_NULL)
    )


def _column(document: Document, table: TableInfo) -> tuple[object, ...]:
    kind = document.get("type")
    kind = kind if isinstance(kind, dict) else {}
    generated = _select_members(document, ("generated_expr_string", "generated_stored"))
    flags = kind.get("Flag")
    return isinstance(flags, int) and flags & _FLAGS, _select_members(kind, _TYPE), generated


def _index(document: Document, table: TableInfo) -> tuple[object, ...]:
    # An index refers to columns by offset, which shifts when other columns are added or dropped.
    ids = {each.get("offset"): each.get("id") for each in objects_in(table.document, "cols")}
    columns = [
        (ids.get(each.get("offset")), each.get("length"))
        for each in objects_in(document, "idx_cols")
    ]
    return columns, _select_members(document, _INDEX)


def _select_members(document: Mapping[str, object], members: Sequence[str]) -> list[object]:
    """Return the values of the named JSON fields, with None for a missing, zero or empty one."""
    return [document.get(member) or None for member in members]


def _name(document: Document, member: str) -> object:
    name = document.get(member)
    return name.get("O") if isinstance(name, dict) else document.get("id")
