"""Whether a table is still laid out as it was: then rows and indexes of both times go together.

What counts is how keys and values are made, and which of them belong together: ids and types of
columns, indexes over them, partitions. Names, comments and defaults may have changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from bkctl.tidb.schema.meta_reader import Document, TableInfo

_PUBLIC = 5
# Of a column's flags: NOT NULL, and UNSIGNED.
_FLAGS = 1 | 32
_TYPE = ("Tp", "Flen", "Decimal", "Charset", "Collate", "Elems", "Array")
_INDEX = ("is_unique", "is_primary", "is_global", "mv_index", "condition_expr_string")
_HANDLE = ("pk_is_handle", "is_common_handle", "common_handle_version")


def has_rows(table: TableInfo) -> bool:
    """Whether it is a table, and no view or sequence."""
    return not (table.document.get("view") or table.document.get("sequence"))


def is_cached(table: TableInfo) -> bool:
    """Whether every TiDB keeps its rows in memory, and looks for no others (ALTER TABLE CACHE)."""
    return bool(table.document.get("cache_table_status"))


def change_between(then: TableInfo, now: TableInfo) -> str:
    """What was changed of a table, in words; empty if nothing was that counts."""
    if is_changing(now):
        return "it is being changed by ALTER TABLE right now"
    if is_changing(then):
        return "it was being changed by ALTER TABLE when the backup was taken"
    for what, member, name, told in (
        ("column", "cols", "name", _column),
        ("index", "index_info", "idx_name", _index),
    ):
        before = {each.get("id"): each for each in _objects(then.document, member)}
        after = {each.get("id"): each for each in _objects(now.document, member)}
        for document in (after[key] for key in after.keys() - before.keys()):
            return f"{what} {_name(document, name)} was added"
        for document in (before[key] for key in before.keys() - after.keys()):
            return f"{what} {_name(document, name)} was dropped"
        for key, document in before.items():
            if told(document, then) != told(after[key], now):
                return f"{what} {_name(document, name)} was changed"
    if _some(then.document, _HANDLE) != _some(now.document, _HANDLE):
        return "its primary key is another"
    if then.physical_ids != now.physical_ids:
        return "its partitions are others"
    return ""


def is_changing(table: TableInfo) -> bool:
    """Whether a change of the table is on its way, and not complete."""
    document = table.document
    parts = [document, *_objects(document, "cols"), *_objects(document, "index_info")]
    if any(part.get("state") != _PUBLIC for part in parts):
        return True
    partition = document.get("partition")
    if not isinstance(partition, dict):
        return False
    return bool(partition.get("adding_definitions") or partition.get("dropping_definitions"))


def _column(document: Document, table: TableInfo) -> tuple[object, ...]:
    kind = document.get("type")
    kind = kind if isinstance(kind, dict) else {}
    generated = _some(document, ("generated_expr_string", "generated_stored"))
    flags = kind.get("Flag")
    return isinstance(flags, int) and flags & _FLAGS, _some(kind, _TYPE), generated


def _index(document: Document, table: TableInfo) -> tuple[object, ...]:
    # Columns are named by their places, which change with others.
    ids = {each.get("offset"): each.get("id") for each in _objects(table.document, "cols")}
    columns = [
        (ids.get(each.get("offset")), each.get("length")) for each in _objects(document, "idx_cols")
    ]
    return columns, _some(document, _INDEX)


def _some(document: Mapping[str, object], members: Sequence[str]) -> list[object]:
    """Members of a document; what an older TiDB does not write is as good as false."""
    return [document.get(member) or None for member in members]


def _objects(document: Document, member: str) -> list[Document]:
    """The objects of a list; none where it is null, or not there."""
    entries = document.get(member)
    return [each for each in entries if isinstance(each, dict)] if isinstance(entries, list) else []


def _name(document: Document, member: str) -> object:
    name = document.get(member)
    return name.get("O") if isinstance(name, dict) else document.get("id")
