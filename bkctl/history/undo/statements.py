"""Builds the statements that turn a row from its current values into the wanted ones.

The last field of a row is its place: its key in hexadecimal, a space, and the condition that
selects it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from bkctl.history.changes import decoding
from bkctl.history.schemas import Definition
from bkctl.history.undo.decide import Row
from bkctl.history.undo.literals import exact_value, literals
from bkctl.history.undo.steps import Action, Step, Values
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import ON_UPDATE_NOW, Column
from bkctl.tidb.tablecodec import RECORD_SIZE, table_of
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import data_columns

_ROW_ID = "_tidb_rowid"
_QUOTED_NAME = re.compile(r"`((?:[^`]|``)+)`")


def key_of(row: Row) -> bytes:
    """Return the raw key under which a row is stored."""
    return bytes.fromhex(row[-1].partition(" ")[0])


def condition_of(row: Row) -> str:
    """Return the condition that selects a row."""
    return row[-1].partition(" ")[2]


class TableStatements:
    """Builds SQL for the rows of a table, according to its newest definition.

    These attributes have positions in `columns`:

    - `places`: of each column, by its name in lowercase.
    - `automatic`: of the columns with ON UPDATE CURRENT_TIMESTAMP.
    - `numeric`: of numbers and times.
    - `content`: of the columns that stay as they are when a row only moves to another key.
    """

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        info, self.model = definition.info, definition.model
        self.name = info.full_name
        self.columns = data_columns(self.model)
        self.is_clustered, self.is_partitioned = self.model.is_clustered, bool(info.partitions)
        self._names = [quoted(each.name.text) for each in self.columns]
        self._exact = [exact_value(each) for each in self.columns]
        self.places = {each.name.folded: n for n, each in enumerate(self.columns)}
        self.automatic = {n for n, each in enumerate(self.columns) if each.has(ON_UPDATE_NOW)}
        numeric = kinds.NUMBERS | kinds.MOMENTS
        self.numeric = {n for n, each in enumerate(self.columns) if each.type.kind in numeric}
        fixed = {*self.sources_of(self._placing_columns()), *self.automatic}
        self.content = [n for n in range(len(self.columns)) if n not in fixed]
        self._table = quoted(info.database.name, info.name)
        # Row IDs are not unique across partitions after EXCHANGE PARTITION.
        self._partitions: dict[int | None, str] = {
            each.id: f" PARTITION ({quoted(each.name)})" for each in info.partitions
        }

    def sources_of(self, names: Iterable[str]) -> list[int]:
        """Return the positions of these columns, or of those from which they are generated."""
        expressions = {each.name.folded: each.generated_expr_string for each in self.model.columns}
        found = set()
        for name in names:
            if name in self.places:
                found.add(self.places[name])
            else:
                used = set(_names_in(expressions.get(name, ""))) - {name}
                found.update(self.sources_of(used))
        return sorted(found)

    def _placing_columns(self) -> list[str]:
        """Return the names of the columns that can determine a row's key."""
        primary = [each.name.folded for each in self.model.primary_columns]
        if self.is_clustered:
            return primary
        if not self.is_partitioned or (partition := self.model.partition) is None:
            return []
        named = [*_names_in(partition.expr), *(each.folded for each in partition.columns or ())]
        return named or primary

    def decode(self, images: Sequence[tuple[bytes, bytes]]) -> list[Row]:
        """Return the rows for some keys and stored values."""
        keys, stored = [key for key, _ in images], [value for _, value in images]
        with decoding(self._definition, keys, stored) as rows:
            values = [literals(column, rows.cells(column)) for column in self.columns]
            if self.is_clustered:
                parts = [
                    [f"{_key_comparison(each)} {one}" for one in literals(each, rows.cells(each))]
                    for each in self.model.primary_columns
                ]
                conditions = [" AND ".join(row) for row in zip(*parts, strict=True)]
            else:
                conditions = [f"{_ROW_ID} = {_row_id(key)}" for key in keys]
        places = (f"{key.hex()} {where}" for key, where in zip(keys, conditions, strict=True))
        return list(zip(*values, places, strict=True))

    def describe(self, columns: Iterable[int], *rows: Row | None) -> list[Values]:
        """Return some columns of the rows before the change, after it, and now."""
        return [
            Values(self.columns[n].name.text, *(None if row is None else row[n] for row in rows))
            for n in columns
            if n < len(self.columns)
        ]

    def steps(
        self,
        after: Row | None,
        current: Row | None,
        wanted: Row | None,
        *,
        replaces: bool,
        is_uncertain: bool,
    ) -> list[Step]:
        """Return the statements for a row.

        A row that moves, or for which `replaces` is set, is deleted and inserted again, so that
        rows can exchange unique values in any order. If it `is_uncertain`, an update expects the
        current values in all columns.
        """
        everything = range(len(self.columns))
        if current and wanted and not replaces and key_of(current) == key_of(wanted):
            columns = [n for n in everything if current[n] != wanted[n]]
            statement = self._update(current, wanted, columns, is_uncertain=is_uncertain)
            return [self._step(Action.UPDATE, statement, columns, after, current, wanted)]
        steps = []
        if current is not None:
            condition = self._having(condition_of(current), current, everything)
            statement = f"DELETE FROM {self._source(current)} WHERE {condition}"
            steps.append(self._step(Action.DELETE, statement, everything, after, current, wanted))
        if wanted is not None:
            statement = self._insert(wanted)
            steps.append(self._step(Action.INSERT, statement, everything, after, current, wanted))
        return steps

    def _step(
        self,
        action: Action,
        statement: str,
        columns: Sequence[int],
        after: Row | None,
        current: Row | None,
        wanted: Row | None,
    ) -> Step:
        row = wanted if action is Action.INSERT else current
        assert row is not None
        reverted = "" if wanted is None else self._having("TRUE", wanted, self._checked(columns))
        outcome = action.name.lower()
        if current and wanted:
            outcome = "" if action is Action.INSERT else "update"
        described = self.describe(columns, wanted, after, current)
        source, where = self._source(row), condition_of(row)
        return Step(action, self.name, source, where, statement, reverted, described, outcome)

    def _source(self, row: Row) -> str:
        if not self._partitions:
            return self._table
        return self._table + self._partitions[table_of(key_of(row))]

    def _insert(self, row: Row) -> str:
        names, values = self._names, list(row[: len(self.columns)])
        if not self.is_clustered:
            # With its old row ID, the row cannot be inserted twice.
            names, values = [*names, _ROW_ID], [*values, str(_row_id(key_of(row)))]
        return f"INSERT INTO {self._source(row)} ({', '.join(names)}) VALUES ({', '.join(values)})"

    def _update(
        self, current: Row, wanted: Row, columns: Sequence[int], *, is_uncertain: bool
    ) -> str:
        checked, names = self._checked(columns), self._names
        assignments = [f"{names[n]} = {wanted[n]}" for n in checked]
        # A column with ON UPDATE CURRENT_TIMESTAMP is assigned, so that TiDB does not set it.
        for n in sorted(self.automatic.difference(checked)):
            if n in columns:
                value = f"IF({names[n]} <=> {current[n]}, {wanted[n]}, {names[n]})"
            else:
                value = names[n]
            assignments.append(f"{names[n]} = {value}")
        expected = range(len(self.columns)) if is_uncertain else checked
        condition = self._having(condition_of(current), current, expected)
        return f"UPDATE {self._source(current)} SET {', '.join(assignments)} WHERE {condition}"

    def _checked(self, columns: Sequence[int]) -> Sequence[int]:
        """Leave out the columns that TiDB changes by itself whenever another column is written."""
        return [n for n in columns if n not in self.automatic] or columns

    def _having(self, where: str, row: Row, columns: Iterable[int]) -> str:
        return " AND ".join([where, *(f"{self._exact[n]} <=> {row[n]}" for n in columns)])


def _names_in(expression: str) -> list[str]:
    return [name.replace("``", "`").lower() for name in _QUOTED_NAME.findall(expression)]


def _key_comparison(column: Column) -> str:
    """Return a key column and its operator.

    With `=`, TiDB would put the constant in place of a text column in the rest of the condition,
    so the exact comparison would miss a change of its trailing spaces.
    """
    name = quoted(column.name.text)
    return f"{name} {'=' if exact_value(column) == name else '<=>'}"


def _row_id(key: bytes) -> int:
    return int.from_bytes(key[RECORD_SIZE:], "big") - (1 << 63)
