"""Turns the TTL of restored tables on again, or tells the user how to.

Every table is created with its TTL off. Otherwise TiDB would delete the rows that have expired
since the backup, even before they are counted.
"""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted


def set_ttl(name: str, *, is_on: bool) -> str:
    """Return the statement that turns the TTL of the table with the quoted `name` on or off."""
    return f"ALTER TABLE {name} TTL_ENABLE='{'ON' if is_on else 'OFF'}'"


def enable_ttl(sql: SqlClient, tables: Iterable[ChosenTable]) -> dict[TableName, str]:
    """Turn TTL on in the finished `tables` that had it on. Return TiDB's errors by table."""
    errors = {}
    for each in tables:
        try:
            if each.had_ttl:
                sql.rows(set_ttl(quoted(*each.new_name), is_on=True))
        except StatementRejectedError as e:
            errors[each.new_name] = str(e)
    return errors
