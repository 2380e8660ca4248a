"""Defines the column-wise interface to a batch of table rows or key-value pairs."""

from __future__ import annotations

from typing import Protocol

from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values.table_decoder import ColumnCells


class RowBatch(Protocol):
    """A batch of rows that is read by column, such as `tidb.values.table_decoder.TableRows`."""

    def __len__(self) -> int: ...

    def cells(self, column: Column) -> ColumnCells:
        """Return the values of one column for all rows."""
