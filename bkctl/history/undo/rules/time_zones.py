"""Finds the session time zone that reproduces a row's generated values and partition.

The evidence is in the row's stored generated columns, its index entries and its partition. Each
piece becomes a SQL condition, which TiDB evaluates in one zone after another. This writes nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set

from msgspec import Struct

from bkctl.clients.sql import SqlTransaction, StatementRejectedError
from bkctl.export.formats.value_literals import for_utc
from bkctl.export.formats.zone_conditions import OFFSETS, entry_conditions, zoned_places
from bkctl.history.schemas import PhysicalTable
from bkctl.history.undo.analysis.index_entries import NOW, ChangedIndexEntries
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.history.undo.statements import TableStatements
from bkctl.tidb.rewrite.expressions import UNKNOWN_VALUE, Literals
from bkctl.tidb.rewrite.write_rules import UTC, survives_in
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import Index
from bkctl.tidb.tablecodec import table_of

_UNKNOWN = "FALSE"
_QUERY_CONDITIONS, _QUERY_BYTES = 200, 1 << 20


class Image(Struct, frozen=True):
    """A row's key, the SQL condition that selects it, and its values, at the timestamp `ts`."""

    key: bytes
    where: str
    values: Literals
    ts: int = NOW


class Reversal(Struct, frozen=True):
    """A row's states before the change, now, and after the undo; None if the row is absent.

    `assigned` are the columns that an UPDATE sets, or None if the row is deleted or inserted.
    """

    before: Image | None
    current: Image | None
    wanted: Literals | None
    assigned: Set[str] | None


class ZoneEvidence:
    """Builds SQL conditions that test whether a session time zone reverts a row correctly."""

    def __init__(
        self, table: PhysicalTable, sql: TableStatements, entries: ChangedIndexEntries
    ) -> None:
        self._table, self._expressions, self._entries = table, sql.expressions, entries
        self._has_entry = sql.has_entry
        self._info, self._model = table.definitions[-1].info, table.definitions[-1].model

    def condition(self, row: Reversal, *, with_checks: bool = False) -> str:
        """Return a SQL condition that holds in the time zones that revert `row` correctly.

        Return "" if the time zone does not matter.
        """
        images = [each for each in (row.wanted, row.current and row.current.values) if each]
        for index in self._expressions.zoned_filters:
            if any(self._has_entry(index, each) is None for each in images):
                return _UNKNOWN  # nothing shows that a row was left out of a partial index
        parts = [*self._of_columns(row), *self._of_indexes(row), *self._of_partitions(row)]
        parts += self._of_checks(row) if with_checks else ()
        return " AND ".join(dict.fromkeys([*parts, *self._unambiguous(row)])) if parts else ""

    def _is_assigned(self, row: Reversal, name: str) -> bool:
        """Return whether reverting `row` writes the column `name` or one of its input columns."""
        return row.assigned is None or not row.assigned.isdisjoint(self._expressions.inputs(name))

    def _of_columns(self, row: Reversal) -> Iterator[str]:
        if row.wanted is None:
            return
        for name in self._expressions.zoned_columns:
            witness = row.wanted
            if witness[name] == UNKNOWN_VALUE and row.before is not None:
                witness = row.before.values
            if self._is_assigned(row, name) and self._expressions.depends_on_zone(name, witness):
                yield self._expressions.yields_stored_value(name, witness)

    def _of_checks(self, row: Reversal) -> Iterator[str]:
        """Yield the CHECK constraints that the row has passed; others get the server's zone."""
        if row.wanted is not None and row.before is not None:
            passed = self._table.at(row.before.ts).model.constraints
            for each in self._expressions.zoned_checks:
                yield (
                    self._expressions.passes(each, row.before.values) if each in passed else "TRUE"
                )

    def _of_indexes(self, row: Reversal) -> Iterator[str]:
        for index in self._expressions.zoned_indexes:
            names = [each.name.folded for each in index.columns]
            names += self._expressions.names_in(index.condition)
            if not any(self._is_assigned(row, name) for name in names):
                continue
            if row.current is not None:
                yield from self._of_entry(index, row.current, row.current)
            if row.wanted is not None and row.before is not None:
                existing = self._table.at(row.before.ts).model.indexes
                if any(each.id == index.id for each in existing):
                    yield from self._of_entry(index, row.before, row.current)

    def _of_entry(self, index: Index, image: Image, current: Image | None) -> Iterator[str]:
        """Yield SQL conditions that hold if the time zone reproduces a row's index entry."""
        expressions = self._expressions
        is_zoned = zoned_places(expressions, index, image.values)
        if not is_zoned or self._has_entry(index, image.values) is False:
            return
        if found := self._entries.find(self._model, index, image.key, image.ts):
            yield from entry_conditions(expressions, index, image.values, found)
        elif current is None or not self._can_be_queried(index):
            yield _UNKNOWN
        else:
            # The entry has not changed. A query that needs only the index does not recompute it.
            equal = " AND ".join(
                f"{quoted(each.name.text)} <=> {expressions.value(each.name.folded, image.values)}"
                for each in index.columns
            )
            table = quoted(self._info.database.name, self._info.name)
            yield (
                f"EXISTS (SELECT 1 FROM {table} FORCE INDEX ({quoted(index.name.text)}) "
                f"WHERE {equal} AND {current.where})"
            )

    def _can_be_queried(self, index: Index) -> bool:
        columns = self._expressions.columns
        is_partial = bool(index.condition) or any(
            each.length >= 0 or columns[each.name.folded].hidden for each in index.columns
        )
        return index in self._model.indexes and not index.is_invisible and not is_partial

    def _of_partitions(self, row: Reversal) -> Iterator[str]:
        for image in (row.current, None if row.wanted is None else row.before):
            if image is not None and self._expressions.partition_depends_on_zone(image.values):
                yield self._expressions.yields_partition(table_of(image.key) or 0, image.values)

    def _unambiguous(self, row: Reversal) -> Iterator[str]:
        """Yield SQL conditions that each TIMESTAMP survives conversion to local time and back.

        They can fail in the hour that repeats when daylight saving time ends.

        TiDB converts all of a row's timestamps to local time and back when it writes the row.
        """
        for values in (row.wanted, row.current and row.current.values):
            for value in (values or {}).values():
                if (literal := for_utc(value)) != value:
                    yield survives_in(literal, "@@time_zone")


class ZoneFinder:
    """Asks TiDB in which time zones conditions hold. The session is in UTC before and after."""

    def __init__(self, live: LiveTables) -> None:
        self._live = live

    def find(self, conditions: Sequence[str]) -> dict[str, str | None]:
        """Map each SQL condition to the first time zone in which it holds.

        A condition that holds in no time zone maps to None or is omitted.
        """
        found: dict[str, str | None] = {_UNKNOWN: None}
        pending = [each for each in dict.fromkeys(conditions) if each not in found]
        # Most rows were written in the server's own zone.
        for zone in dict.fromkeys([self._live.time_zone, *OFFSETS]) if pending else ():
            # In a transaction, the client does not replace the session and its time zone.
            with self._live.sql.transaction() as session:
                session.run(f"SET time_zone = {string_literal(zone)}")
                for batch in _batches(pending):
                    found.update(_evaluate(session, batch, zone))
                session.run(f"SET time_zone = '{UTC}'")
            if not (pending := [each for each in pending if each not in found]):
                break
        return found


def _batches(conditions: Sequence[str]) -> Iterator[Sequence[str]]:
    start = size = 0
    for end, each in enumerate(conditions, 1):
        size += len(each)
        if end - start == _QUERY_CONDITIONS or size >= _QUERY_BYTES or end == len(conditions):
            yield conditions[start:end]
            start, size = end, 0


def _evaluate(
    session: SqlTransaction, conditions: Sequence[str], zone: str
) -> dict[str, str | None]:
    """Evaluate SQL conditions; map the true ones to `zone`, and those that TiDB rejects to None."""
    try:
        [results] = session.rows("SELECT " + ", ".join(f"({each}) AS c" for each in conditions))
    except StatementRejectedError:
        if not (half := len(conditions) // 2):
            return {conditions[0]: None}
        first, second = conditions[:half], conditions[half:]
        return _evaluate(session, first, zone) | _evaluate(session, second, zone)
    return {each: zone for each, holds in zip(conditions, results, strict=True) if holds}
