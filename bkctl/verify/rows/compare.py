"""Compare all rows with their indexes and ID counters, in one scan of a backup or of stores."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.repair_statements import can_recover, rebuild_statements
from bkctl.tidb.tablecodec import TABLE, TablePart
from bkctl.verify.rows.messages import ROWS, FingerprintBalance, FirstPassTotals, PartId
from bkctl.verify.rows.report import (
    CounterFinding,
    DecodeFinding,
    IndexFinding,
    RowReport,
    Skip,
    SkippedCheck,
    TablePlace,
)
from bkctl.verify.rows.scans import read_keys

if TYPE_CHECKING:
    from bkctl.source.interface import PlannedSource
    from bkctl.source.results import RunResult
    from bkctl.verify.rows.tables import CheckedIndex, CheckedTable, CheckedTables

TABLE_KEYS = KeySet((KeyRange(TABLE, b"u"),))


class Suspect(Struct, frozen=True):
    """An index that does not match its table's rows, and whose faulty rows are yet to be found.

    `keys` covers the rows and the index entries. It is None if only their counts can be compared.
    """

    part: PartId
    finding: IndexFinding
    keys: KeySet | None


class Summed(Struct, frozen=True):
    """The counts and hash sums from the first scan of all rows and index entries.

    `read` are the keys that were read and are reliable. `damaged` are the keys that are lost,
    omitted or uncertain, or whose scan failed.
    """

    totals: FirstPassTotals
    read: KeySet
    damaged: KeySet


class TableFindings(Struct, frozen=True):
    """The result of checking one table in the first scan of its rows and index entries.

    `suspects` are the indexes that do not match the rows; they are not in `report` yet.

    `may_lag` means that the table was read from replicas that may lack recent writes.
    """

    table_id: int
    place: TablePlace
    keys: KeySet
    report: RowReport
    suspects: tuple[Suspect, ...]
    may_lag: bool = False


def summed(source: PlannedSource, result: RunResult) -> Summed:
    """Add up the per-range totals of a scan of rows and indexes, and remove them from `result`."""
    totals = FirstPassTotals()
    while result.contents:
        totals.merge(msgspec.msgpack.decode(result.contents.pop().digest, type=FirstPassTotals))
    unsure = (*source.lost, *source.omitted, *source.uncertain, *result.lost)
    failed = (each.backup_range for each in result.failures)
    damaged = KeySet.of(each.keys for each in unsure)
    damaged |= KeySet.of(KeyRange(each.raw_start_key, each.raw_end_key) for each in failed)
    return Summed(totals, read_keys(source, result), damaged)


def judge(tables: CheckedTables, sums: Summed) -> Iterator[TableFindings]:
    """Compare each table's rows with its indexes, except where rows or entries were unreadable."""
    return (_TableFindings(sums).verdict(table) for table in tables)


def combined(reports: Sequence[RowReport], skipped: Iterable[SkippedCheck] = ()) -> RowReport:
    """Merge reports of row checks into one report.

    `skipped` adds the checks that were not attempted because of the tables' schemas.
    """
    found = [each for report in reports for each in report.skipped]
    absent = {(e.place.database, e.place.table) for e in found if e.reason is Skip.NOT_COVERED}
    found += (each for each in skipped if (each.place.database, each.place.table) not in absent)
    return RowReport(
        sum(each.tables for each in reports),
        sum(each.indexes for each in reports),
        sum(each.rows for each in reports),
        sum(each.entries for each in reports),
        mismatches=tuple(each for report in reports for each in report.mismatches),
        unconfirmed=tuple(each for report in reports for each in report.unconfirmed),
        undecodable=tuple(each for report in reports for each in report.undecodable),
        counters=tuple(each for report in reports for each in report.counters),
        skipped=tuple(dict.fromkeys(found)),
        obstacle=next((each.obstacle for each in reports if each.obstacle), ""),
        errors=tuple(dict.fromkeys(each for report in reports for each in report.errors)),
    )


class _TableFindings:
    """Collects the findings of one table."""

    def __init__(self, sums: Summed) -> None:
        self._totals, self._read, self._damaged = sums.totals, sums.read, sums.damaged
        self._entries = 0
        self._suspects, self._skipped = list[Suspect](), list[SkippedCheck]()
        self._undecodable = list[DecodeFinding]()

    def verdict(self, table: CheckedTable) -> TableFindings:
        report = self._report(table)
        return TableFindings(
            table.model.id, table.place(), table.keys, report, tuple(self._suspects)
        )

    def _report(self, table: CheckedTable) -> RowReport:
        rows = [_keys_of((each, ROWS)) for each in table.row_ids]
        if not any(self._read.meets(each) or self._damaged.meets(each) for each in rows):
            return RowReport(skipped=(SkippedCheck(table.place(), Skip.NOT_COVERED),))
        if table.model.id in self._totals.errors:
            return RowReport(skipped=(SkippedCheck(table.place(), Skip.FAILED),))
        for row_id, keys in zip(table.row_ids, rows, strict=True):
            self._note_undecodable(table, row_id, None)
            if not self._read.has(keys):
                self._skipped.append(SkippedCheck(table.place(row_id), Skip.INCOMPLETE))
            elif (row_id, ROWS) in self._totals.undecodable and table.indexes:
                self._skipped.append(SkippedCheck(table.place(row_id), Skip.UNDECODABLE))
        indexes = 0
        for checked in table.indexes:
            if checked.index.is_global:
                judged = [self._index(table, checked, table.model.id, table.row_ids)]
            else:
                judged = [self._index(table, checked, each, (each,)) for each in table.row_ids]
            indexes += any(judged) and not checked.only_counted
        return RowReport(
            1,
            indexes,
            sum(
                self._totals.tallies.get((each, ROWS), FingerprintBalance()).rows
                for each in table.row_ids
            ),
            self._entries,
            undecodable=tuple(self._undecodable),
            counters=tuple(self._counters(table)),
            skipped=tuple(self._skipped),
        )

    def _index(
        self, table: CheckedTable, checked: CheckedIndex, owner: int, row_ids: tuple[int, ...]
    ) -> bool:
        """Compare the index `checked` with its rows, record any mismatch, and return True.

        The entries are stored under the table or partition ID `owner`, and the rows under the IDs
        `row_ids`. Return False if either could not be read or decoded completely.
        """
        part, rows = (owner, checked.index.id), [(each, ROWS) for each in row_ids]
        self._note_undecodable(table, owner, checked)
        tally = self._totals.tallies.get(part, FingerprintBalance())
        self._entries += tally.entries
        if any(each in self._totals.undecodable for each in (part, *rows)):
            return False
        if not all(self._read.has(_keys_of(each)) for each in rows):
            return False
        if not self._read.has(_keys_of(part)):
            self._skipped.append(SkippedCheck(table.place(owner, checked.index), Skip.INCOMPLETE))
            return False
        if _differs(checked, tally):
            place, rebuild = table.place(owner, checked.index), _rebuild(table, checked)
            finding = IndexFinding(place, tally.rows, tally.entries, rebuild=rebuild)
            keys = None if checked.only_counted else KeySet.of(map(_keys_of, (part, *rows)))
            self._suspects.append(Suspect(part, finding, keys))
        return True

    def _note_undecodable(
        self, table: CheckedTable, physical_id: int, checked: CheckedIndex | None
    ) -> None:
        index = None if checked is None else checked.index
        found = self._totals.undecodable.get((physical_id, index.id if index else ROWS), ())
        if certain := tuple(e for e in found if (e.row_key or e.entry_key) in self._read):
            self._undecodable.append(DecodeFinding(table.place(physical_id, index), certain))

    def _counters(self, table: CheckedTable) -> Iterator[CounterFinding]:
        for number, counter in enumerate(table.counters):
            highest = self._totals.highest.get((table.model.id, number), 0)
            if counter.is_behind(highest):
                yield CounterFinding(table.place(), counter.name, counter.next_value, highest)


def _differs(checked: CheckedIndex, tally: FingerprintBalance) -> bool:
    if checked.only_counted is None:
        return bool(tally.total) or tally.rows != tally.entries
    if checked.index.is_global:  # The entries of removed partitions were counted too.
        return False
    is_multi_valued = checked.only_counted is Skip.MULTI_VALUED
    return tally.entries > tally.rows and not (is_multi_valued and tally.rows)


def _rebuild(table: CheckedTable, checked: CheckedIndex) -> tuple[str, ...]:
    if can_recover(table.model, checked.index):
        return ()
    name = quoted(table.database, table.model.name.text)
    return tuple(rebuild_statements(table.model, name, [checked.index]))


def _keys_of(part: PartId) -> KeyRange:
    own = TablePart(part[0], None if part[1] == ROWS else part[1])
    return KeyRange(own.prefix, own.end)
