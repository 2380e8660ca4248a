"""What came of an export."""

from __future__ import annotations

from msgspec import Struct

from bkctl.backup.dispatch.range_failure import RangeFailure


class TableCounts(Struct, frozen=True):
    """A table's rows, and the files that they are in; `size` is theirs in bytes."""

    database: str
    table: str
    rows: int = 0
    files: int = 0
    size: int = 0


class LeftOutTable(Struct, frozen=True):
    """A table, view or sequence that bkctl cannot export, and the reason."""

    database: str
    table: str
    reason: str

    def __str__(self) -> str:
        return f"table {self.database}.{self.table} is not exported: {self.reason}"


class ExportReport(Struct, frozen=True):
    """An export, or with `is_planned` what one would be; `failures` are why it is not whole.

    `notes` are what people should know of it; `damaged` are rows that were left out, and why.
    `backups` are those that it is of, none where stores were read. The tables in `left_out`
    have no files; they do not keep the export of the others from being completed.
    """

    to: str
    end_ts: int
    file_format: str
    tables: tuple[TableCounts, ...]
    failures: tuple[RangeFailure, ...] = ()
    notes: tuple[str, ...] = ()
    damaged: tuple[str, ...] = ()
    backups: tuple[str, ...] = ()
    minority: tuple[int, ...] = ()
    is_planned: bool = False
    is_cancelled: bool = False
    seconds: float = 0.0
    left_out: tuple[LeftOutTable, ...] = ()

    @property
    def is_whole(self) -> bool:
        """Whether all is there that was to be."""
        return not (self.failures or self.is_cancelled or self.is_planned)

    @property
    def rows(self) -> int:
        """All rows."""
        return sum(each.rows for each in self.tables)

    @property
    def size(self) -> int:
        """The bytes of all files."""
        return sum(each.size for each in self.tables)
