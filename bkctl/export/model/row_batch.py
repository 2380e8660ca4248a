"""What is exported, as columns: rows of a table, or pairs of keys and values."""

from __future__ import annotations

from typing import Protocol

from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values.table_decoder import ColumnCells


class RowBatch(Protocol):
    """Some rows, of which each column can be asked for; see
    `bkctl.tidb.values.table_decoder.TableRows`."""

    def __len__(self) -> int: ...

    def cells(self, column: Column) -> ColumnCells:
        """One of the columns."""
