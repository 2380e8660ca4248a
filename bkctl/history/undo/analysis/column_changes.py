"""Adjusts an undo for columns that DDL has converted, narrowed, dropped or added."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.export.formats.value_literals import OLD_TYPE, value_of
from bkctl.history.undo.analysis.table_writes import TableWrites
from bkctl.history.undo.decide import Author, Row, RowDecision
from bkctl.history.undo.rules.dependencies import DecidedRow
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values.column_fit import fits
from bkctl.user_data import private

CONVERTED = "a column was converted to another type, which may not hold the old value unchanged"
NARROWED = "the old value does not fit its column, which was modified since"
NOT_FILLED = (
    "the restored row has the default in a column that was added later and filled in other "
    "rows; set its value"
)

_UPDATES = """
    SELECT key, before, key, after, id, author, ts FROM writes
    WHERE before NOT NULL AND after NOT NULL
"""
_REPLACED = """
    SELECT key, before, key, coalesce(after, before), id, ts, after IS NULL FROM writes
    WHERE before NOT NULL
"""
_EMPTY_ROW = b"\x80" + bytes(5)


class ColumnChanges:
    """Finds the effects of column DDL on an undo, and discards updates that only convert a type."""

    def __init__(self, writes: TableWrites, present: Sequence[Column]) -> None:
        """Examine the `writes` of a table. `present` has its written columns as they are now."""
        self._database, self._sql = writes.database, writes.sql
        self._columns = columns = writes.sql.column_history
        self._damaged: set[str] = set()
        self._filled: dict[int, str] = {}
        now = map(columns.with_running_conversion, present)
        self._narrowed = {n: each for n, each in enumerate(now) if columns.is_narrowed(each)}
        if columns.has_old_defaults:
            for batch in writes.batches(_REPLACED):
                self._add_old_defaults(batch)
        if columns.has_conversions:
            for batch in writes.batches(_UPDATES):
                with self._sql.stored_rows([(each[0], each[3]) for each in batch]) as rows:
                    columns.learn(rows, [each[6] for each in batch])
        if columns.has_conversions or columns.added or columns.dropped:
            for batch in writes.batches(_UPDATES):
                self._examine(batch)

    @property
    def pinned(self) -> Iterable[int]:
        """The positions of the columns whose values `checked` may object to."""
        return range(len(self._sql.stored)) if self._columns.has_conversions else self._narrowed

    def describe_dropped(self) -> str:
        """Return a warning that names the columns to revert that were since dropped, or ""."""
        if not self._damaged:
            return ""
        return (
            f"a changed column was dropped since ({private(', '.join(sorted(self._damaged)))}). If "
            "its values were copied, the copy still has the change; bkctl changes shows the old "
            "values"
        )

    def checked(self, decision: RowDecision, current: Row | None) -> RowDecision:
        """Return `decision`, or a conflict if a column's present type cannot hold a value."""
        wanted, everything = decision.wanted, range(len(self._sql.columns))
        if not (self._columns.has_conversions or self._narrowed) or wanted == current:
            return decision
        if any(each.endswith(OLD_TYPE) for row in (wanted, current) for each in row or ()):
            return RowDecision(current, CONVERTED, list(everything))
        if wanted is None:
            return decision
        kept = current if current and self._sql.can_update(current, wanted) else None
        written = [n for n in everything if kept is None or kept[n] != wanted[n]]
        if all(
            fits(value_of(wanted[n]), self._narrowed[n]) for n in self._narrowed.keys() & written
        ):
            return decision
        return RowDecision(current, NARROWED, sorted({*written, *decision.conflicting}))

    def unfilled(self, outcome: DecidedRow) -> list[int]:
        """Return the positions of the columns whose backfill a deleted row missed.

        These columns were added by DDL and then filled by updates of other rows, but the row that
        the undo re-inserts has only their default values.
        """
        wanted = outcome.decision.wanted
        if not (self._filled and wanted and outcome.before) or (outcome.after and outcome.current):
            return []
        return [n for n, default in sorted(self._filled.items()) if wanted[n] == default]

    def _add_old_defaults(self, batch: Sequence[Sequence[Any]]) -> None:
        """Store in the old rows of `batch` the defaults that MODIFY COLUMN has replaced since."""
        old, new = ([(each[0], each[n]) for each in batch] for n in (1, 3))
        times, is_delete = (np.array([each[n] for each in batch]) for n in (5, 6))
        images = ByteStrings.of([each[1] for each in batch])
        with self._sql.stored_rows(old) as olds, self._sql.stored_rows(new) as news:
            images = self._columns.add_old_defaults(images, olds, news, times, is_delete != 0)
        pairs = zip(images.tolist(), batch, strict=True)
        self._database.executemany(
            "UPDATE writes SET before = ? WHERE id = ?",
            ((image, each[4]) for image, each in pairs if image != each[1]),
        )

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
