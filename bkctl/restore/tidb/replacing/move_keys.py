"""Moves the foreign keys of live tables from a replaced parent to the new one.

RENAME TABLE takes a parent's enforced foreign keys along, and no statement changes a key's parent.
A key is therefore added again, beside a stand-in, so that the child is never without it:

    ADD fk$bkctl (new parent)    DROP fk (old parent)    ADD fk (new parent)    DROP fk$bkctl

The child's definition shows how far this has come. TiDB reads no rows for these statements, because
the session has foreign_key_checks off.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.restore.tidb.objects.create_tables import MAX_NAME
from bkctl.restore.tidb.objects.publish_tables import has_index_on
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import add_foreign_key, quoted
from bkctl.tidb.schema.table_info import UNSIGNED, Column, ForeignKey, Name, Table

_MARK = "$bkctl"


def is_stand_in(key: ForeignKey) -> bool:
    """Return whether a key is left from a move that has not finished."""
    return key.name.text.endswith(_MARK)


def _stand_in(key: ForeignKey) -> Name:
    return Name(key.name.text[: MAX_NAME - len(_MARK)] + _MARK)


def moving_statements(
    name: TableName, child: Table, key: ForeignKey, parent: TableName
) -> Iterator[str]:
    """Yield the statements that are left to do, so that `key` of a `child` refers to `parent`.

    `key` may be the stand-in of an interrupted move.
    """
    table, to = quoted(*name), quoted(*parent)
    keys = {each.name.folded: each for each in child.foreign_keys}
    if is_stand_in(key):
        own = (e for e in keys.values() if _stand_in(e) == key.name and e.cols == key.cols)
        dropped = replace(key, name=Name(key.name.text.removesuffix(_MARK)))
        key = next((each for each in own if not is_stand_in(each)), dropped)
    stand_in, is_present = _stand_in(key), key.name.folded in keys
    is_moved = is_present and key.table.folded == parent[1].lower()
    has_own_index = any(each.name.folded == stand_in.folded for each in child.indexes)
    if stand_in.folded not in keys:
        yield add_foreign_key(replace(key, name=stand_in), table, to)
        # Unlike CREATE TABLE, this adds an index for a clustered integer primary key.
        has_own_index = not has_index_on(child, key.cols)
    if is_present and not is_moved:
        yield drop_foreign_key(name, key.name)
    if not is_moved:
        yield add_foreign_key(key, table, to)
    if has_own_index:
        yield f"ALTER TABLE {table} DROP INDEX {quoted(stand_in.text)}"
    yield drop_foreign_key(name, stand_in)


def drop_foreign_key(table: TableName, key: Name) -> str:
    """Return the statement that drops a table's foreign key."""
    return f"ALTER TABLE {quoted(*table)} DROP FOREIGN KEY {quoted(key.text)}"


def obstacle_to_move(child: Table, key: ForeignKey, parent: Table) -> str:
    """Return why TiDB would not let a `child` refer to the backup's `parent`, or "".

    Source: checkTableForeignKey in TiDB's ddl/foreign_key.go.
    """

    def types(table: Table, names: list[Name] | None) -> list[object]:
        columns = {each.name.folded: _compared(each) for each in table.columns}
        return [columns.get(each.folded) for each in names or ()]

    referred = [each.folded for each in key.ref_cols or ()]
    is_handle = parent.pk_is_handle and referred == [parent.primary_columns[0].name.folded]
    if child.cache_table_status:
        return "TiDB alters no cached table"
    if parent.partitions or parent.ttl or parent.temp_table_type:
        return "the backup's table is partitioned or temporary, or has a TTL"
    if types(child, key.cols) != types(parent, key.ref_cols):
        return "the backup's table lacks the referenced columns, or they have other types"
    if not (is_handle or has_index_on(parent, key.ref_cols)):
        return "the backup's table has no index on the referenced columns"
    return ""


def _compared(column: Column) -> object:
    return column.type.kind, column.has(UNSIGNED), column.type.charset, column.type.collation
