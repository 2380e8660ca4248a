"""What is exported, as columns: rows of a table, or pairs of keys and values."""

from __future__ import annotations

from typing import Protocol

from bkctl.tidb.model import Column
from bkctl.tidb.table_rows import ColumnCells


class RowBatch(Protocol):
    """Some rows, of which each column can be asked for; see `bkctl.tidb.table_rows.TableRows`."""

    def __len__(self) -> int: ...

    def cells(self, column: Column) -> ColumnCells:
        """One of the columns."""
