"""Adjusts an undo for columns that DDL has converted, dropped or added."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from bkctl.history.undo.decide import Author, Row, RowDecision
from bkctl.history.undo.dependencies import DecidedRow
from bkctl.history.undo.literals import OLD_TYPE
from bkctl.history.undo.table_writes import TableWrites

CONVERTED = "a column was converted to another type, which may not hold the old value unchanged"
NOT_FILLED = (
    "the restored row has the default in a column that was added later and filled in other "
    "rows; set its value"
)

_UPDATES = """
    SELECT key, before, key, after, id, author, ts FROM writes
    WHERE before NOT NULL AND after NOT NULL
"""
_EMPTY_ROW = b"\x80" + bytes(5)


class ColumnChanges:
    """Finds the effects of column DDL on an undo, and discards updates that only convert a type."""

    def __init__(self, writes: TableWrites) -> None:
        self._database, self._sql = writes.database, writes.sql
        self._columns = columns = writes.sql.column_history
        self._damaged: set[str] = set()
        self._filled: dict[int, str] = {}
        if columns.has_conversions:
            for batch in writes.batches(_UPDATES):
                with self._sql.stored_rows([(each[0], each[3]) for each in batch]) as rows:
                    columns.learn(rows)
        if columns.has_conversions or columns.added or columns.dropped:
            for batch in writes.batches(_UPDATES):
                self._examine(batch)

    def describe_dropped(self) -> str:
        """Return a warning that names the columns to revert that were since dropped, or ""."""
        if not self._damaged:
            return ""
        return (
            f"a changed column was dropped since ({', '.join(sorted(self._damaged))}). If its "
            "values were copied, the copy still has the change; bkctl changes shows the old values"
        )

    def checked(self, decision: RowDecision, current: Row | None) -> RowDecision:
        """Return `decision`, or a conflict if a value cannot be converted to its column's type."""
        if not self._columns.has_conversions or decision.wanted == current:
            return decision
        values = (each for row in (decision.wanted, current) for each in row or ())
        if not any(value.endswith(OLD_TYPE) for value in values):
            return decision
        return RowDecision(current, CONVERTED, list(range(len(self._sql.columns))))

    def unfilled(self, outcome: DecidedRow) -> list[int]:
        """Return the positions of the columns whose backfill a deleted row missed.

        These columns were added by DDL and then filled by updates of other rows, but the row that
        the undo re-inserts has only their default values.
        """
        wanted = outcome.decision.wanted
        if not (self._filled and wanted and outcome.before) or (outcome.after and outcome.current):
            return []
        return [n for n, default in sorted(self._filled.items()) if wanted[n] == default]

    def _examine(self, batch: Sequence[Sequence[Any]]) -> None:
        sql, run = self._sql, self._database.execute
        old, new = ([(each[0], each[n]) for each in batch] for n in (1, 3))
        with sql.stored_rows(old) as olds, sql.stored_rows(new) as news:
            are_converted = self._columns.are_converted(olds, news)
            dropped = [
                (each.name.text, sql.literals(each, olds), sql.literals(each, news), until)
                for each, until in self._columns.dropped
            ]
        defaults = dict(self._defaults(batch[0][0]))
        for at, (before, after) in enumerate(zip(sql.decode(old), sql.decode(new), strict=True)):
            id, author, ts = batch[at][4:]
            lost = {name for name, was, now, until in dropped if ts < until and was[at] != now[at]}
            if lost:
                run("INSERT INTO hidden_changes VALUES (?)", (id,))
            elif before == after and are_converted[at]:
                run("DELETE FROM writes WHERE id = ?", (id,))
            if author == Author.SELECTED:
                self._damaged |= lost
            elif author == Author.OTHER:
                self._filled |= {n: value for n, value in defaults.items() if before[n] != after[n]}

    def _defaults(self, key: bytes) -> Iterator[tuple[int, str]]:
        """Yield the position of each added column, and its default in rows that predate it."""
        with self._sql.stored_rows([(key, _EMPTY_ROW)]) as rows:
            for column in self._columns.added:
                if (n := self._sql.places[column.name.folded]) not in self._sql.automatic:
                    yield n, self._sql.literals(column, rows)[0]
