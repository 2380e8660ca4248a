"""Says why a swap would break the foreign key of a live table, or a changefeed."""

from __future__ import annotations

from bkctl.restore.cluster.checks.subscribers import Changefeed
from bkctl.restore.tidb.objects.publish_tables import has_index_on
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.table_info import NOT_NULL, UNSIGNED, Column, ForeignKey, Name, Table


def obstacle_to_key(child: Table, key: ForeignKey, parent: Table) -> str:
    """Return why TiDB would not let a `child` refer to the backup's `parent`, or "".

    RENAME TABLE does not check that. Source: checkTableForeignKey in TiDB's ddl/foreign_key.go.
    """

    def types(table: Table, names: list[Name] | None) -> list[object]:
        columns = {each.name.folded: _compared(each) for each in table.columns}
        return [columns.get(each.folded) for each in names or ()]

    referred = [each.folded for each in key.ref_cols or ()]
    is_handle = parent.pk_is_handle and referred == [parent.primary_columns[0].name.folded]
    if parent.partitions or parent.ttl or parent.temp_table_type:
        return "the backup's table is partitioned or temporary, or has a TTL"
    if types(child, key.cols) != types(parent, key.ref_cols):
        return "the backup's table lacks the referenced columns, or they have other types"
    if not (is_handle or has_index_on(parent, key.ref_cols)):
        return "the backup's table has no index on the referenced columns"
    return ""


def _compared(column: Column) -> object:
    return column.type.kind, column.has(UNSIGNED), column.type.charset, column.type.collation


def follows_move(feed: Changefeed, name: TableName, aside: TableName) -> bool:
    """Return whether a changefeed moves a table into another database downstream too."""
    route = next((each for each in feed.routes if each.tables.takes(*name)), None)
    is_merged = route is not None and "{schema}" not in (route.schema or "{schema}") + route.table
    return feed.follows_rename(name, aside) and not (is_merged and feed.takes(name))


def has_row_key(table: Table) -> bool:
    """Return whether TiCDC can tell a table's rows apart, without which it skips the table."""
    required = {
        each.name.folded
        for each in table.columns
        if each.has(NOT_NULL) and (each.generated_stored or not each.generated_expr_string)
    }
    unique = (index for index in table.indexes if index.is_unique)
    return bool(table.primary_columns) or any(
        {each.name.folded for each in index.columns} <= required for index in unique
    )
