"""Reads the rows of a table column by column, from wherever each column's value is stored.

in the row value     the usual case
only in the key      a column of a clustered primary key
in neither           the row is older than the column, and has the default it was added with
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, ByteStrings, Mask, shared_buffer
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

    def stores(self, column: Column) -> Mask:
        """Return a mask of the rows whose stored value contains `column`."""
        return ~self._rows.cells(column.id).is_missing

    def side_by_side(self, groups: Sequence[Sequence[Column]]) -> Iterator[ColumnCells]:
        """Yield the values of each group of columns: the first row's, the second's, and so on."""
        grid = self._rows.grid(np.array([each.id for group in groups for each in group]))
        stop = 0
        for group in groups:
            own, stop = slice(stop, stop + len(group)), stop + len(group)
            if grid is not None and not grid.is_missing[:, own].any():
                starts, lengths = grid.starts[:, own].ravel(), grid.lengths[:, own].ravel()
                values = ByteStrings(grid.data, starts, lengths)
                yield ColumnCells(values, grid.is_null[:, own].ravel())
            else:
                yield self._interleaved(group) if len(group) > 1 else self.cells(group[0])

    def _interleaved(self, columns: Sequence[Column]) -> ColumnCells:
        pieces, nulls, stored = [], [], self._rows.data
        # A column with defaults can have its own copy of all rows, which must not be kept.
        for cells in map(self.cells, columns):
            pieces.append(cells.values if cells.values.data is stored else cells.values.compact())
            nulls.append(cells.is_null)
        if any(each.data is not stored for each in pieces):
            pieces = [each.compact() if each.data is stored else each for each in pieces]
        data, starts = shared_buffer(pieces)
        lengths = np.stack([each.lengths for each in pieces], axis=1).ravel()
        values = ByteStrings(data, np.stack(starts, axis=1).ravel(), lengths)
        return ColumnCells(values, np.stack(nulls, axis=1).ravel())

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


class ShownColumn(Struct, frozen=True):
    """The values of one column for a batch of rows, as SQL shows them.

    The text of a NULL is empty. `is_bits` marks a BIT column, whose bytes are never text.
    """

    texts: ByteStrings
    is_null: Mask
    is_bits: bool

    def take(self, index: I64 | slice) -> ShownColumn:
        """Return the values of the rows that `index` selects."""
        return ShownColumn(self.texts.take(index), self.is_null[index], self.is_bits)

    def tolist(self) -> list[bytes | None]:
        """Return the values as a list, in which None is NULL."""
        values: list[bytes | None] = [
            *(map(Bits, self.texts.tolist()) if self.is_bits else self.texts.tolist())
        ]
        for row in np.flatnonzero(self.is_null).tolist():
            values[row] = None
        return values


def shown_columns(table: Table, handles: ByteStrings, rows: ByteStrings) -> dict[str, ShownColumn]:
    """Decode a batch of rows, and return the values of each column by its name."""
    found = TableRows(table, handles, rows)
    columns = {}
    for column in data_columns(table):
        cells = found.cells(column)
        shown = texts(column, cells.values)
        if cells.is_null.any():
            shown = ByteStrings(shown.data, shown.starts, np.where(cells.is_null, 0, shown.lengths))
        columns[column.name.text] = ShownColumn(shown, cells.is_null, column.type.kind == BIT)
    return columns


def as_rows(columns: Mapping[str, ShownColumn], count: int) -> Iterator[dict[str, bytes | None]]:
    """Yield each of the `count` rows as a mapping from column name to value; None is NULL."""
    listed = {name: column.tolist() for name, column in columns.items()}
    for row in range(count):
        yield {name: values[row] for name, values in listed.items()}


def shown_rows(
    table: Table, handles: ByteStrings, rows: ByteStrings
) -> Iterator[dict[str, bytes | None]]:
    """Yield each row as a mapping from column name to the value as SQL shows it; None is NULL."""
    yield from as_rows(shown_columns(table, handles, rows), len(rows))


def _chosen(is_first: Mask, first: ByteStrings, second: ByteStrings) -> ByteStrings:
    """Select each string from `first` where `is_first` is set, and from `second` elsewhere."""
    if is_first.all():
        return first
    data = np.concatenate((second.data, first.data, np.zeros(SLACK, np.uint8)))
    starts = np.where(is_first, first.starts + len(second.data), second.starts)
    return ByteStrings(data, starts, np.where(is_first, first.lengths, second.lengths))
