"""Compares a table that TiDB has just created with the table in the backup.

Everything that the encoding of rows and indexes depends on must match, or the restored bytes would
be misinterpreted. Other differences are only reported: an older TiDB ignores options that it does
not know.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.tidb.schema.ddl import type_of
from bkctl.tidb.schema.table_info import (
    AUTO_INCREMENT,
    NO_DEFAULT,
    NOT_NULL,
    ON_UPDATE_NOW,
    Column,
    Index,
    Table,
    TimeToLive,
)
from bkctl.user_data import private

_REPORTED_FLAGS = AUTO_INCREMENT | ON_UPDATE_NOW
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
}
"""The fields of Table that do not affect stored data, with their names for messages."""


def differences(old: Table, new: Table) -> Iterator[str]:
    """Yield each schema difference that prevents restoring a table's rows and indexes.

    `old` is the table's definition in the backup, and `new` is the table just created in the target
    cluster.
    """
    if (old.pk_is_handle, old.is_common_handle) != (new.pk_is_handle, new.is_common_handle):
        yield f"the primary key is {'not ' if old.is_clustered else ''}clustered"
    elif old.common_handle_version != new.common_handle_version:
        yield (
            "the clustered index has a different version of TiDB's storage format than in "
            "the backup"
        )
    # Columns can lose their primary key flag in ALTER TABLE, so the keys themselves are compared.
    if _names(old.primary_columns) != _names(new.primary_columns):
        yield "the primary key has different columns"
    old_columns, new_columns = _visible_columns(old), _visible_columns(new)
    if _names(old_columns) != _names(new_columns):
        yield "the table has different columns than in the backup"
    else:
        for column, other in zip(old_columns, new_columns, strict=True):
            if _stored_as(column) != _stored_as(other):
                yield (
                    f"column {private(ascii(other.name.text))} is {private(_stored_as(other))}, "
                    f"not {private(_stored_as(column))}"
                )
    for index in old.indexes:
        found = same_index(index, new)
        if found is None:
            yield (
                f"the table has no index {private(ascii(index.name.text))} although the backup has "
                "it"
            )
        elif _traits(index) != _traits(found):
            yield (
                f"index {private(ascii(index.name.text))} has a different definition than in the "
                "backup"
            )
    if [each.name.folded for each in old.partitions] != [e.name.folded for e in new.partitions]:
        yield "the table has different partitions than in the backup"


def losses(old: Table, new: Table) -> Iterator[str]:
    """Yield the options of the backed-up table `old` that are missing or different in `new`.

    `new` is the re-created table. Only options that do not affect the stored rows are compared.
    """
    for attribute, name in _OPTIONS.items():
        if getattr(old, attribute) != getattr(new, attribute):
            yield name
    yield from _ttl_losses(old.ttl, new.ttl)
    for column, other in zip(_visible_columns(old), _visible_columns(new), strict=True):
        if _column_options(column) != _column_options(other):
            yield f"the default, comment or ON UPDATE of column {private(ascii(column.name.text))}"
    for index in old.indexes:
        found = same_index(index, new)
        if found and (index.comment, index.is_invisible) != (found.comment, found.is_invisible):
            yield f"the comment or INVISIBLE of index {private(ascii(index.name.text))}"
    if len(old.constraints) != len(new.constraints):
        yield "CHECK constraints (TiDB ignores them unless tidb_enable_check_constraint is ON)"


def _ttl_losses(old: TimeToLive | None, new: TimeToLive | None) -> Iterator[str]:
    if old is None:
        return
    if new is None or replace(new, job_interval=old.job_interval) != old:
        yield "TTL"
    # A table that TiDB 6.5 created has no interval, and later versions fill in their default.
    elif old.job_interval not in ("", new.job_interval):
        yield "TTL_JOB_INTERVAL"


def same_index(index: Index, table: Table) -> Index | None:
    """Return the index of `table` with the same name as `index`, or None."""
    return next((e for e in table.indexes if e.name.folded == index.name.folded), None)


def _column_options(column: Column) -> tuple[object, ...]:
    default = None if column.has(NO_DEFAULT) else column.default
    return default, column.comment, column.type.flags & _REPORTED_FLAGS


def _names(columns: list[Column]) -> list[str]:
    return [each.name.folded for each in columns]


def _visible_columns(table: Table) -> list[Column]:
    return [each for each in table.columns if not each.hidden]


def _stored_as(column: Column) -> str:
    """Describe the properties that determine how a column's values are encoded and sorted."""
    words = [type_of(column.type), column.type.collation]
    if column.generated_expr_string:
        words.append("virtual" if column.is_virtual else "stored")
    words.append("NOT NULL" if column.has(NOT_NULL) else "NULL")
    return " ".join(words)


def _traits(index: Index) -> tuple[object, ...]:
    lengths = tuple(each.length for each in index.columns)
    kind = (index.is_unique, index.is_primary, index.is_global)
    return lengths, kind, bool(index.condition)
