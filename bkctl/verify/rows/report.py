"""Define the result of checking rows against indexes."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

NO_SCHEMAS = "there are no TiDB schemas"
DAMAGED_SCHEMAS = "some of TiDB's schemas are missing or uncertain"


class RowFault(StrEnum):
    """What is wrong with one row or index entry."""

    MISSING_ENTRY = "missing_entry"
    MISSING_ROW = "missing_row"
    WRONG_ENTRY = "wrong_entry"
    EXTRA_ENTRY = "extra_entry"
    UNDECODABLE = "undecodable"


class Skip(StrEnum):
    """Why a table, an index or the values of an index were not compared."""

    NOT_COVERED = "not_covered"
    INCOMPLETE = "incomplete"
    UNKNOWN_SCHEMA = "unknown_schema"
    UNFINISHED_DDL = "unfinished_ddl"
    UNFINISHED_RESTORE = "unfinished_restore"
    UNFINISHED_LOAD = "unfinished_load"
    UNDECODABLE = "undecodable"
    MULTI_VALUED = "multi_valued"
    PARTIAL = "partial"
    COLUMNAR = "columnar"
    VIRTUAL_COLUMN = "virtual_column"
    UNKNOWN_DEFAULT = "unknown_default"
    SORT_KEY = "sort_key"
    FAILED = "failed"


class TablePlace(Struct, frozen=True, gc=False):
    """The location of a finding: a table, and optionally one of its partitions or indexes."""

    database: str
    table: str
    partition: str = ""
    index: str = ""


class FaultExample(Struct, frozen=True):
    """One faulty row or index entry, by its raw user keys. A key is empty if there is none."""

    fault: RowFault
    row_key: bytes = b""
    entry_key: bytes = b""
    reason: str = ""


class IndexFinding(Struct, frozen=True):
    """An index that does not match the rows.

    - `unmatched_rows`, `unmatched_entries`: the rows without their entry and the entries without
      their row, or None if they were not counted. They are estimates unless `is_exact`.
    - `rebuild`: the statements that replace the index, if ADMIN RECOVER INDEX cannot repair it.
    """

    place: TablePlace
    rows: int
    entries: int
    unmatched_rows: int | None = None
    unmatched_entries: int | None = None
    is_exact: bool = False
    examples: tuple[FaultExample, ...] = ()
    rebuild: tuple[str, ...] = ()


class DecodeFinding(Struct, frozen=True):
    """Rows, or the entries of `place.index`, that do not decode by the schema."""

    place: TablePlace
    examples: tuple[FaultExample, ...]


class CounterFinding(Struct, frozen=True):
    """An ID counter that would allocate values that rows may already have.

    `counter` is `AUTO_INCREMENT`, `AUTO_RANDOM` or `_tidb_rowid`. The values have no shard bits.
    """

    place: TablePlace
    counter: str
    next_value: int
    highest: int


class SkippedCheck(Struct, frozen=True, gc=False):
    """A table or index that was not compared. If `columns` is set, only those were skipped."""

    place: TablePlace
    reason: Skip
    columns: tuple[str, ...] = ()


class RowReport(Struct, frozen=True):
    """The findings, and how much was checked.

    - `unconfirmed`: indexes that differ on replicas that may only lag. They are not findings.
    - `stale_counters`: counters that are behind in the backup metadata. They are not findings,
      because br can record another counter than the one that the cluster uses.
    - `obstacle`: why nothing was checked, or "".
    - `errors`: why some key ranges could not be read or checked.
    """

    tables: int = 0
    indexes: int = 0
    rows: int = 0
    entries: int = 0
    mismatches: tuple[IndexFinding, ...] = ()
    undecodable: tuple[DecodeFinding, ...] = ()
    counters: tuple[CounterFinding, ...] = ()
    unconfirmed: tuple[IndexFinding, ...] = ()
    stale_counters: tuple[CounterFinding, ...] = ()
    skipped: tuple[SkippedCheck, ...] = ()
    obstacle: str = ""
    errors: tuple[str, ...] = ()

    @property
    def findings(self) -> int:
        """The number of findings of all kinds."""
        return len(self.mismatches) + len(self.undecodable) + len(self.counters)

    @property
    def shortfall(self) -> str:
        """What was not checked, apart from tables that are changing and the check's own limits."""
        if self.obstacle:
            return f"rows were not checked, because {self.obstacle}"
        if any(each.reason in (Skip.INCOMPLETE, Skip.UNKNOWN_SCHEMA) for each in self.skipped):
            return "some tables were not checked, because keys or definitions cannot be read"
        return ""
