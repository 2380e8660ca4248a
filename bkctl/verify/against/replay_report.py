"""Define the result of comparing a base backup plus a log with a later backup or with stores."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from bkctl.pitr.replay.comparing.comparison_record import ComparisonRecord
from bkctl.pitr.replay.comparing.differences import GroupDifferences
from bkctl.tidb.schema.table_names import TableNames


class DifferingKind(StrEnum):
    """The kind of keys that differ. `SCHEMA` is a table's definition or its ID counters."""

    ROWS = "rows"
    INDEX = "index"
    SCHEMA = "schema"
    META = "meta_keys"


class Cause(StrEnum):
    """The reason why data is missing after a log is replayed onto its base backup."""

    NOT_LOGGED = "not_logged"
    FILTER = "filter"
    IMPORT = "import"
    BEFORE_BASE = "before_base"
    UNKNOWN = "unknown"


class ReplayFinding(Struct, frozen=True):
    """Keys that a point-in-time restore would get wrong or refuse.

    `table` is `db.table` or `db.table/partition`, or empty if the keys have no named table.
    `evidence` is what the log itself says about the cause.
    """

    subject: DifferingKind
    table_id: int
    table: str
    index: str
    tally: GroupDifferences
    cause: Cause
    evidence: str = ""


class Handled(StrEnum):
    """The reason why a difference in a table or index is not reported as a finding."""

    REBUILT = "rebuilt_index"
    UNUSED_INDEX = "unused_index"
    DROPPED = "dropped_table"
    NOT_IN_BASE = "not_in_base"
    IN_NEITHER = "in_neither_backup"


class LogComparison(Struct, frozen=True):
    """The result of comparing the backup `base` plus a log with the backup `later`, or with stores.

    - `keys`: the number of keys read from the later backup or the stores.
    - `handled`: the names of the tables and indexes whose differences are not reported, by reason.
    - `undecided`: the differing keys whose state at `end_ts` the later backup or stores may have
      wrong.
    - `is_complete`: whether all key ranges could be read.
    - `names`: the table names, for displaying keys.
    - `is_confirmed`: whether TiKV's checksums have confirmed all of the later backup.
    - `is_doubted`: whether a check has found something against it.
    - `record`: what reads of the log need to know, if the comparison is conclusive.
    """

    base: str
    later: str | None
    start_ts: int
    end_ts: int
    keys: int
    findings: tuple[ReplayFinding, ...]
    handled: dict[Handled, list[str]]
    undecided: tuple[ReplayFinding, ...]
    is_complete: bool
    names: TableNames
    is_confirmed: bool = False
    is_doubted: bool = False
    record: ComparisonRecord | None = None

    @property
    def is_undecided(self) -> bool:
        """Whether the later backup may be the one that is wrong.

        A commit that only the later backup has shows that the log or its base lacks it. A key that
        only they have may be a delete that the log lacks, or a row that the later backup lacks.
        """
        is_unexplained = any(each.cause is Cause.UNKNOWN for each in self.findings)
        return self.is_doubted or (is_unexplained and not self.is_confirmed)

    @property
    def differing_keys(self) -> int:
        return sum(each.tally.total for each in self.findings)
