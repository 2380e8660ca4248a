"""Checks that a running TiDB has the table that a history describes."""

from __future__ import annotations

from bkctl.history.schemas import PhysicalTable
from bkctl.tikv.sql import SqlClient

_WHERE = "WHERE table_schema = %s AND table_name = %s"


def describe_difference(sql: SqlClient, table: PhysicalTable) -> str:
    """Return how TiDB's table differs from the newest known definition, or "" if it does not."""
    info, model = table.definitions[-1].info, table.definitions[-1].model
    name = info.database.name, info.name
    if info.partitions:
        query = f"SELECT tidb_partition_id FROM information_schema.partitions {_WHERE}"
    else:
        query = f"SELECT tidb_table_id FROM information_schema.tables {_WHERE}"
    if (table.id,) not in sql.rows(query, *name):
        return (
            f"{sql.server} has no table with this name and ID {table.id}: it was renamed, dropped "
            "or truncated, the user has no privileges on it, or this is another cluster"
        )
    columns = sql.rows(f"SELECT column_name FROM information_schema.columns {_WHERE}", *name)
    known = {each.name.folded for each in model.columns if not each.hidden}
    if different := known ^ {str(column).lower() for (column,) in columns}:
        return (
            f"its column {min(different)} was added or removed after the source's end; read the "
            "cluster with --pd, alone or with --log"
        )
    return ""
