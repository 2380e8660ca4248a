"""Compare all rows with their indexes and counters in one pass over a source."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.consistency.messages import ROWS, PartId, Tally, Totals
from bkctl.consistency.report import (
    CounterFinding,
    DecodeFinding,
    IndexFinding,
    RowReport,
    Skip,
    Skipped,
)
from bkctl.consistency.scans import Scan, read_keys
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.tidb.tablecodec import TABLE, TablePart

if TYPE_CHECKING:
    from bkctl.consistency.tables import CheckedIndex, CheckedTable, CheckedTables
    from bkctl.errors import BkctlError
    from bkctl.source.scan.planned import PlannedSource

TABLE_KEYS = KeySet((KeyRange(TABLE, b"u"),))


class Suspect(Struct, frozen=True):
    """An index that differs from its rows; `keys` are those of both, if they can be matched."""

    part: PartId
    finding: IndexFinding
    keys: KeySet | None


class Comparison(Struct, frozen=True):
    """The result of the first pass. The report does not have the `suspects` yet."""

    report: RowReport
    suspects: tuple[Suspect, ...]

    def without_examples(self, error: BkctlError) -> RowReport:
        """Return the report for a check whose later passes have failed."""
        mismatches = tuple(each.finding for each in self.suspects)
        return replace(self.report, mismatches=mismatches, errors=(*self.report.errors, str(error)))


def compare(
    source: PlannedSource, tables: CheckedTables, skipped: Iterable[Skipped], scan: Scan
) -> Comparison:
    """Scan the tables. An index is judged only if all of its entries and rows could be read."""
    result, totals = scan(TABLE_KEYS), Totals()
    while result.contents:
        totals.merge(msgspec.msgpack.decode(result.contents.pop().digest, type=Totals))
    damaged = KeySet.of(each.keys for each in (*source.lost, *source.omitted, *source.uncertain))
    failed = (each.backup_range for each in result.failures)
    damaged |= KeySet.of(KeyRange(each.raw_start_key, each.raw_end_key) for each in failed)
    judge = _Judge(totals, read_keys(source, result), damaged)
    for table in tables:
        judge.add(table)
    absent = {each.place for each in judge.skipped if each.reason is Skip.NOT_COVERED}
    names = {(each.database, each.table) for each in absent}
    own = (each for each in skipped if (each.place.database, each.place.table) not in names)
    report = RowReport(
        judge.tables,
        judge.indexes,
        sum(tally.rows for (_, index_id), tally in totals.tallies.items() if index_id == ROWS),
        sum(tally.entries for tally in totals.tallies.values()),
        undecodable=tuple(judge.undecodable),
        counters=tuple(judge.counters),
        skipped=(*judge.skipped, *own),
        errors=tuple(dict.fromkeys(each.message for each in result.failures)),
    )
    return Comparison(report, tuple(judge.suspects))


class _Judge:
    """Collects the findings of one table after the other.

    `read` are the keys that were read and are certain, and `damaged` some of the others.
    """

    def __init__(self, totals: Totals, read: KeySet, damaged: KeySet) -> None:
        self._totals, self._read, self._damaged = totals, read, damaged
        self.tables = self.indexes = 0
        self.suspects, self.skipped = list[Suspect](), list[Skipped]()
        self.undecodable, self.counters = list[DecodeFinding](), list[CounterFinding]()

    def add(self, table: CheckedTable) -> None:
        rows = [_keys_of((each, ROWS)) for each in table.row_ids]
        if not any(self._read.meets(each) or self._damaged.meets(each) for each in rows):
            self.skipped.append(Skipped(table.place(), Skip.NOT_COVERED))
            return
        self.tables += 1
        self.counters += self._counters(table)
        for row_id, keys in zip(table.row_ids, rows, strict=True):
            self._note_undecodable(table, row_id, None)
            if not self._read.has(keys):
                self.skipped.append(Skipped(table.place(row_id), Skip.INCOMPLETE))
            elif (row_id, ROWS) in self._totals.undecodable and table.indexes:
                self.skipped.append(Skipped(table.place(row_id), Skip.UNDECODABLE))
        for checked in table.indexes:
            if checked.index.is_global:
                judged = [self._index(table, checked, table.model.id, table.row_ids)]
            else:
                judged = [self._index(table, checked, each, (each,)) for each in table.row_ids]
            self.indexes += any(judged) and not checked.only_counted

    def _index(
        self, table: CheckedTable, checked: CheckedIndex, owner: int, row_ids: tuple[int, ...]
    ) -> bool:
        """Compare the entries under the ID `owner` with their rows; return whether it could."""
        part, rows = (owner, checked.index.id), [(each, ROWS) for each in row_ids]
        self._note_undecodable(table, owner, checked)
        if any(each in self._totals.undecodable for each in (part, *rows)):
            return False
        if not all(self._read.has(_keys_of(each)) for each in rows):
            return False
        if not self._read.has(_keys_of(part)):
            self.skipped.append(Skipped(table.place(owner, checked.index), Skip.INCOMPLETE))
            return False
        tally = self._totals.tallies.get(part, Tally())
        if _differs(checked, tally):
            finding = IndexFinding(table.place(owner, checked.index), tally.rows, tally.entries)
            keys = None if checked.only_counted else KeySet.of(map(_keys_of, (part, *rows)))
            self.suspects.append(Suspect(part, finding, keys))
        return True

    def _note_undecodable(
        self, table: CheckedTable, physical_id: int, checked: CheckedIndex | None
    ) -> None:
        index = None if checked is None else checked.index
        if found := self._totals.undecodable.get((physical_id, index.id if index else ROWS)):
            self.undecodable.append(DecodeFinding(table.place(physical_id, index), tuple(found)))

    def _counters(self, table: CheckedTable) -> Iterator[CounterFinding]:
        for number, counter in enumerate(table.counters):
            highest = self._totals.highest.get((table.model.id, number), 0)
            if counter.is_behind(highest):
                yield CounterFinding(table.place(), counter.name, counter.next_value, highest)


def _differs(checked: CheckedIndex, tally: Tally) -> bool:
    if checked.only_counted is None:
        return bool(tally.total) or tally.rows != tally.entries
    if checked.index.is_global:  # The entries of removed partitions were counted too.
        return False
    is_multi_valued = checked.only_counted is Skip.MULTI_VALUED
    return tally.entries > tally.rows and not (is_multi_valued and tally.rows)


def _keys_of(part: PartId) -> KeyRange:
    own = TablePart(part[0], None if part[1] == ROWS else part[1])
    return KeyRange(own.prefix, own.end)
