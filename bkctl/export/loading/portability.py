"""Changes to a CREATE TABLE statement that let MariaDB store the rows that TiDB had.

TiDB reads the changed statement as it reads the original one.
"""

from __future__ import annotations

from bkctl.export.formats.sql_comments import (
    fits_in_comment,
    for_mariadb,
    for_tidb,
    for_tidb_and_mysql,
)
from bkctl.tidb.schema.ddl import quoted, type_of
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.values.decode_column import VECTOR


def portable_statement(table: Table, statement: str) -> str:
    """Adapt the CREATE TABLE `statement` of `table` so that it also runs on MariaDB.

    On MariaDB, vector columns become text columns. CHECK constraints that TiDB does not enforce are
    omitted there, because MariaDB would enforce them and might reject rows.
    """
    for column in table.columns:
        if column.type.kind == VECTOR:
            start, kind = f"\n  {quoted(column.name.text)} ", type_of(column.type)
            either = f"{for_tidb(kind)} {for_mariadb('longtext')}"
            statement = statement.replace(start + kind, start + either)
    for constraint in table.constraints:
        clause = f",\n  CONSTRAINT {quoted(constraint.name.text)} CHECK ({constraint.expr_string})"
        if not constraint.enforced and fits_in_comment(clause):
            hidden = for_tidb_and_mysql(f"{clause} NOT ENFORCED")
            statement = statement.replace(f"{clause} /*!80016 NOT ENFORCED */", f" {hidden}")
    return statement
