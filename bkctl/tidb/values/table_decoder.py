"""Reads the rows of a table column by column, from wherever each column's value is stored.

in the row value     the usual case
only in the key      a column of a clustered primary key
in neither           the row is older than the column, and has the default it was added with
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.row.decode import StoredRows
from bkctl.tidb.row.handles import Handles
from bkctl.tidb.schema.table_info import Bits, Column, Table
from bkctl.tidb.values.decode_column import BIT, texts
from bkctl.tidb.values.encode_default import stored_default


class ColumnCells(Struct, frozen=True):
    """The values of one column for a batch of rows, encoded as in TiDB's row format 2.

    NULL values are empty.
    """

    values: ByteStrings
    is_null: Mask


def data_columns(table: Table) -> list[Column]:
    """Return the columns that an INSERT can set: all except hidden and generated columns."""
    return [each for each in table.columns if not each.hidden and not each.generated_expr_string]


class TableRows:
    """Decodes a batch of a table's rows, one column at a time.

    The constructor takes:
    - `table`: the table's definition.
    - `handles`: the encoded row ID or primary key at the end of each row's key.
    - `rows`: the value stored under each row's key.

    A row that does not match the table's definition raises DamagedRowError.
    """

    def __init__(self, table: Table, handles: ByteStrings, rows: ByteStrings) -> None:
        self._rows, self._handles = StoredRows(rows), Handles(table, handles)

    def __len__(self) -> int:
        return len(self._rows)

    def cells(self, column: Column) -> ColumnCells:
        """Return a column's values for all rows.

        If a row does not store the column, the value comes from its key or the column's default.
        """
        cells = self._rows.cells(column.id)
        if not cells.is_missing.any():
            return ColumnCells(cells.values, cells.is_null)
        others, is_null = self._handles.values(column), cells.is_null
        if others is None:
            default = stored_default(column)
            if default is None:
                return ColumnCells(cells.values, is_null | cells.is_missing)
            stored = ByteStrings.of([default.format_2, bytes(SLACK)])
            others = stored.take(np.zeros(len(is_null), np.int64))
        return ColumnCells(_chosen(cells.is_missing, others, cells.values), is_null)


def shown_rows(
    table: Table, handles: ByteStrings, rows: ByteStrings
) -> Iterator[dict[str, bytes | None]]:
    """Yield each row as a mapping from column name to the value as SQL shows it; None is NULL."""
    found = TableRows(table, handles, rows)
    columns: dict[str, list[bytes | None]] = {}
    for column in data_columns(table):
        cells = found.cells(column)
        formatted = texts(column, cells.values).tolist()
        if column.type.kind == BIT:
            formatted = list(map(Bits, formatted))
        columns[column.name.text] = [
            None if is_null else text
            for text, is_null in zip(formatted, cells.is_null.tolist(), strict=True)
        ]
    for row in range(len(rows)):
        yield {name: values[row] for name, values in columns.items()}


def _chosen(is_first: Mask, first: ByteStrings, second: ByteStrings) -> ByteStrings:
    """Select each string from `first` where `is_first` is set, and from `second` elsewhere."""
    if is_first.all():
        return first
    data = np.concatenate((second.data, first.data, np.zeros(SLACK, np.uint8)))
    starts = np.where(is_first, first.starts + len(second.data), second.starts)
    return ByteStrings(data, starts, np.where(is_first, first.lengths, second.lengths))
