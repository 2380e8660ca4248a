"""Defines the report that describes the outcome of an export."""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.remote.read_place import ReadPlace
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.read.lost_keys import TablesByKey
from bkctl.source.results import RangeFailure
from bkctl.user_data import private
from bkctl.verdict.notice import Message


class TableCounts(Struct, frozen=True):
    """The number of exported rows and files of a table, and the files' `size` in bytes."""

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
        return f"table {private(f'{self.database}.{self.table}')} is not exported: {self.reason}"


class ExportReport(Struct, frozen=True):
    """The result of an export, or of a dry run if `is_planned` is set.

    Fields:
    - `to`: the destination.
    - `end_ts`: the timestamp as of which the data was read.
    - `failures`: the key ranges that could not be exported.
    - `notes`: warnings for the user.
    - `remarks`: lines of the summary, which need no action.
    - `damaged`: descriptions of the corrupt rows that were skipped.
    - `doubted`: those of them that instead describe uncertain keys, which were exported.
    - `backups`: the names of the source backups; empty if stores were read.
    - `minority`: the IDs of the Regions for which the stores read have no Raft quorum.
    - `left_out`: the tables that bkctl cannot export. They do not make the export incomplete.
    - `unfinished`: a warning for each exported table that was still being loaded.
    - `lost`, `uncertain`: the damaged key ranges, whose rows `known_tables` finds.
    - `read_on`: where the backups were read, if hosts were available for that.
    """

    to: str
    end_ts: int
    file_format: str
    tables: tuple[TableCounts, ...]
    failures: tuple[RangeFailure, ...] = ()
    notes: tuple[Message, ...] = ()
    damaged: tuple[str, ...] = ()
    backups: tuple[str, ...] = ()
    minority: tuple[int, ...] = ()
    is_planned: bool = False
    is_cancelled: bool = False
    seconds: float = 0.0
    left_out: tuple[LeftOutTable, ...] = ()
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    known_tables: TablesByKey = field(default_factory=lambda: TablesByKey({}))
    read_on: ReadPlace | None = None
    unfinished: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    doubted: frozenset[str] = frozenset()

    @property
    def is_whole(self) -> bool:
        """Whether the export ran to completion without failed ranges."""
        return not (self.failures or self.is_cancelled or self.is_planned)

    @property
    def rows(self) -> int:
        """The total number of exported rows."""
        return sum(each.rows for each in self.tables)

    @property
    def size(self) -> int:
        """The total size of the data files in bytes."""
        return sum(each.size for each in self.tables)
