"""Compares a table that was created with the one that it is to be like.

What rows and indexes depend on must be the same, or their bytes would be read for something else.
All else is worth a word: an older TiDB passes over what it does not know.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.tidb.schema.ddl import type_of
from bkctl.tidb.schema.table_info import (
    AUTO_INCREMENT,
    NO_DEFAULT,
    NOT_NULL,
    ON_UPDATE_NOW,
    Column,
    Index,
    Table,
)

_TOLD_FLAGS = AUTO_INCREMENT | ON_UPDATE_NOW
_OPTIONS = {
    "comment": "comment",
    "auto_id_cache": "AUTO_ID_CACHE",
    "auto_random_bits": "AUTO_RANDOM",
    "shard_row_id_bits": "SHARD_ROW_ID_BITS",
    "pre_split_regions": "PRE_SPLIT_REGIONS",
    "compression": "COMPRESSION",
    "temp_table_type": "TEMPORARY",
    "charset": "character set",
    "collate": "collation",
    "ttl": "TTL",
}
"""Of Table, what has no effect on what is stored."""


def differences(old: Table, new: Table) -> Iterator[str]:
    """Why rows and indexes of `old` cannot be put into `new`."""
    if (old.pk_is_handle, old.is_common_handle) != (new.pk_is_handle, new.is_common_handle):
        yield f"its primary key is {'not ' if old.is_clustered else ''}clustered"
    elif old.common_handle_version != new.common_handle_version:
        yield "its clustered index is of another version"
    # Columns can lose their primary key flag in ALTER TABLE, so the keys themselves are compared.
    if _names(old.primary_columns) != _names(new.primary_columns):
        yield "its primary key has other columns"
    ours, theirs = _shown_columns(old), _shown_columns(new)
    if _names(ours) != _names(theirs):
        yield "it has other columns"
    else:
        for column, made in zip(ours, theirs, strict=True):
            if _stored_as(column) != _stored_as(made):
                yield f"column {made.name.text!a} is {_stored_as(made)}, not {_stored_as(column)}"
    for index in old.indexes:
        found = same_index(index, new)
        if found is None:
            yield f"it has no index {index.name.text!a}"
        elif _traits(index) != _traits(found):
            yield f"index {index.name.text!a} is of another kind"
    if [each.name.folded for each in old.partitions] != [e.name.folded for e in new.partitions]:
        yield "it has other partitions"


def losses(old: Table, new: Table) -> Iterator[str]:
    """Yield the parts of the definition of `old` that `new` lacks, and that no row depends on."""
    for attribute, name in _OPTIONS.items():
        if getattr(old, attribute) != getattr(new, attribute):
            yield name
    for column, made in zip(_shown_columns(old), _shown_columns(new), strict=True):
        if _column_options(column) != _column_options(made):
            yield f"the default, comment or ON UPDATE of column {column.name.text!a}"
    for index in old.indexes:
        found = same_index(index, new)
        if found and (index.comment, index.is_invisible) != (found.comment, found.is_invisible):
            yield f"the comment or INVISIBLE of index {index.name.text!a}"
    if len(old.constraints) != len(new.constraints):
        yield "CHECK constraints (TiDB ignores them unless tidb_enable_check_constraint is ON)"


def same_index(index: Index, table: Table) -> Index | None:
    """The index of a table that is called as another one's."""
    return next((e for e in table.indexes if e.name.folded == index.name.folded), None)


def _column_options(column: Column) -> tuple[object, ...]:
    default = None if column.has(NO_DEFAULT) else column.default
    return default, column.comment, column.type.flags & _TOLD_FLAGS


def _names(columns: list[Column]) -> list[str]:
    return [each.name.folded for each in columns]


def _shown_columns(table: Table) -> list[Column]:
    return [each for each in table.columns if not each.hidden]


def _stored_as(column: Column) -> str:
    """What a column's values, and the order of them, depend on."""
    words = [type_of(column.type), column.type.collation]
    if column.generated_expr_string:
        words.append("virtual" if column.is_virtual else "stored")
    words.append("NOT NULL" if column.has(NOT_NULL) else "NULL")
    return " ".join(words)


def _traits(index: Index) -> tuple[object, ...]:
    lengths = tuple(each.length for each in index.columns)
    kind = (index.is_unique, index.is_primary, index.is_global)
    return lengths, kind, bool(index.condition_expr_string)
