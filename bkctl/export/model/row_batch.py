"""Defines the column-wise interface to a batch of table rows or key-value pairs."""

from __future__ import annotations

from typing import Protocol

from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values.table_decoder import ColumnCells


class RowBatch(Protocol):
    """The interface of a batch of table rows whose values are read one column at a time."""

    def __len__(self) -> int: ...

    def cells(self, column: Column) -> ColumnCells:
        """Return the values of one column for all rows."""
