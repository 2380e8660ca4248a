"""Reads settings from the table mysql.tidb, such as whether new collations are enabled."""

from __future__ import annotations

from msgspec import Struct

from bkctl.tidb.row.decode import text_in_handle, text_in_row
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.tablecodec import TablePart

_SETTING = b"new_collation_enabled"


class SettingRow(Struct, frozen=True):
    """A row of mysql.tidb: its raw `key`, the encoded `row`, and the variable's `value`."""

    key: bytes
    row: bytes
    value: bytes


def new_collations(schemas: SchemaReader) -> bool | None:
    """Return whether the cluster uses TiDB's new collation framework.

    Return None if the system table mysql.tidb, which records this, does not exist.
    """
    for database in schemas.databases:
        if database.name.lower() == "mysql":
            for table in schemas.tables(database):
                if table.name.lower() == "tidb":
                    return read_new_collations(schemas, table)
    return None


def read_new_collations(schemas: SchemaReader, table: TableInfo) -> bool:
    """Return whether the cluster uses TiDB's new collation framework, according to mysql.tidb.

    `table` must be that system table. Return False if it has no row for this setting, as in
    clusters older than the framework.
    """
    return (read_setting(schemas, table, _SETTING) or b"").lower() == b"true"


def read_setting(schemas: SchemaReader, table: TableInfo, setting: bytes) -> bytes | None:
    """Return the value of a variable in `table`, which is mysql.tidb, or None if it has no row."""
    found = find_setting(schemas, table, setting)
    return None if found is None else found.value


def find_setting(schemas: SchemaReader, table: TableInfo, setting: bytes) -> SettingRow | None:
    """Return the row of a variable in `table`, which is mysql.tidb, if it has one."""
    name, value = (table.column_id(each) for each in ("variable_name", "variable_value"))
    part = TablePart(table.id)
    for raw_key, row in schemas.records(part.prefix, part.end):
        found = text_in_row(row, name) or text_in_handle(raw_key[len(part.prefix) :])
        if found == setting:
            return SettingRow(raw_key, row, text_in_row(row, value) or b"")
    return None
