"""The LOAD DATA statement that stores the rows of an exported CSV file unchanged.

A CSV file mixes UTF-8 text with raw bytes, so it is read with CHARACTER SET binary. For MySQL and
MariaDB, text is then labeled as UTF-8, column by column, so that they convert it to the column's
character set. TiDB needs no label, and its CONVERT would replace invalid bytes without a warning.
"""

from __future__ import annotations

from bkctl.export.formats.arrow import is_bytes
from bkctl.export.formats.csv_sql import CsvRows
from bkctl.export.formats.sql_literals import holds_unchecked_bytes
from bkctl.export.model.tables import ExportedTable
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import AUTO_INCREMENT, Column
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import data_columns

_UTF8_KINDS = kinds.TEXTS | {kinds.ENUM, kinds.SET, kinds.JSON, kinds.VECTOR}


def load_data_statement(table: ExportedTable, path: str, *, is_tidb: bool) -> str:
    """Return the LOAD DATA LOCAL statement that loads the exported CSV file `path` into `table`."""
    columns = data_columns(table.model)
    targets, assignments = [], []
    for number, column in enumerate(columns, 1):
        name = quoted(column.name.text)
        if is_tidb and column.type.kind == kinds.BIT:
            # TiDB up to 7.5.4, and 8.1 up to 8.1.2, parse bytes that look like a bit literal, such
            # as "B" or "0b1", and store that value without a warning. A number is unambiguous.
            targets.append(f"@c{number}")
            assignments.append(f"{name} = CAST(CONV(HEX(@c{number}), 16, 10) AS UNSIGNED)")
        elif is_tidb:
            targets.append(name)
        elif _is_utf8(column):
            targets.append(f"@c{number}")
            assignments.append(f"{name} = CONVERT(@c{number} USING utf8mb4)")
        elif column.has(AUTO_INCREMENT):
            # If there is a SET clause, MariaDB keeps a 0 only if that clause assigns it.
            targets.append(f"@c{number}")
            assignments.append(f"{name} = @c{number}")
        else:
            targets.append(name)
    header_lines = CsvRows(table.name, columns).head.count(b"\n")
    return (
        f"LOAD DATA LOCAL INFILE {string_literal(path)} INTO TABLE {quoted(table.name)}\n"
        "CHARACTER SET binary FIELDS TERMINATED BY ',' ENCLOSED BY '\"' ESCAPED BY '\\\\'\n"
        f"IGNORE {header_lines} LINES ({', '.join(targets)})"
        + ("\nSET " + ", ".join(assignments) if assignments else "")
    )


def _is_utf8(column: Column) -> bool:
    is_raw = is_bytes(column) or holds_unchecked_bytes(column)
    return column.type.kind in _UTF8_KINDS and not is_raw
