"""Builds the statement that turns a row from its current values into the wanted ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b

from bkctl.history.changes import decoding
from bkctl.history.schemas import PhysicalTable
from bkctl.history.undo.decide import Row
from bkctl.history.undo.literals import NULL, exact_value, literals
from bkctl.history.undo.steps import Action, Handover, Step, Values
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import ON_UPDATE_NOW, Column
from bkctl.tidb.tablecodec import RECORD_SIZE
from bkctl.tidb.values.table_decoder import data_columns

_ROW_ID = "_tidb_rowid"


class TableStatements:
    """Builds SQL for the rows of a table or partition, according to its newest definition."""

    def __init__(self, table: PhysicalTable) -> None:
        self._definition = definition = table.definitions[-1]
        info, self._model = definition.info, definition.model
        self.name = info.full_name
        self._columns = data_columns(self._model)
        self._names = [quoted(each.name.text) for each in self._columns]
        self._exact = [exact_value(each) for each in self._columns]
        self.automatic = {n for n, each in enumerate(self._columns) if each.has(ON_UPDATE_NOW)}
        places = {each.name.folded: n for n, each in enumerate(self._columns)}
        self._unique = [
            [places[each.name.folded] for each in index.columns if each.name.folded in places]
            for index in self._model.index_info or ()
            if index.is_unique
        ]
        self._source = quoted(info.database.name, info.name)
        # Row IDs are not unique across partitions after EXCHANGE PARTITION.
        for partition in info.partitions:
            if partition.id == table.id:
                self._source += f" PARTITION ({quoted(partition.name)})"

    def decode(self, keys: Sequence[bytes], stored: Sequence[bytes]) -> list[tuple[str, Row]]:
        """Return for each stored row the condition that selects it, and its values."""
        with decoding(self._definition, keys, stored) as rows:
            values = [literals(column, rows.cells(column)) for column in self._columns]
            if self._model.is_clustered:
                parts = [
                    [f"{_key_comparison(each)} {one}" for one in literals(each, rows.cells(each))]
                    for each in self._model.primary_columns
                ]
                conditions = [" AND ".join(row) for row in zip(*parts, strict=True)]
            else:
                conditions = [f"{_ROW_ID} = {_row_id(key)}" for key in keys]
        return [(row[0], row[1:]) for row in zip(conditions, *values, strict=True)]

    def describe(self, columns: Iterable[int], *rows: Row | None) -> list[Values]:
        """Return some columns of the rows before the change, after it, and now."""
        return [
            Values(self._columns[n].name.text, *(None if row is None else row[n] for row in rows))
            for n in columns
        ]

    def step(
        self, key: bytes, where: str, after: Row | None, current: Row | None, wanted: Row | None
    ) -> Step:
        """Return the statement for the row that has `key`, and that `where` selects."""
        columns: Sequence[int] = range(len(self._columns))
        if wanted is None:
            assert current is not None
            action = Action.DELETE
            statement = f"DELETE FROM {self._source} WHERE {self._having(where, current, columns)}"
        elif current is None:
            action, names, values = Action.INSERT, self._names, list(wanted)
            if not self._model.is_clustered:
                # With its old row ID, the row cannot be inserted twice.
                names, values = [*names, _ROW_ID], [*values, str(_row_id(key))]
            statement = (
                f"INSERT INTO {self._source} ({', '.join(names)}) VALUES ({', '.join(values)})"
            )
        else:
            action, columns = Action.UPDATE, [n for n in columns if current[n] != wanted[n]]
            statement = self._update(where, current, wanted, columns)
        reverted = "" if wanted is None else self._having("TRUE", wanted, self._checked(columns))
        described = self.describe(columns, wanted, after, current)
        return Step(action, self.name, self._source, where, statement, reverted, described)

    def handover(self, current: Row | None, wanted: Row | None) -> Handover | None:
        """Return how an update changes the first unique index that it changes, if there is one."""
        if current is None or wanted is None:
            return None
        for columns in self._unique:
            if any(current[n] != wanted[n] for n in columns):
                return Handover(self._digest(current, columns), self._digest(wanted, columns))
        return None

    def _digest(self, row: Row, columns: Sequence[int]) -> bytes | None:
        values = [row[n] for n in columns]
        text = repr((self.name, columns, values))
        return None if NULL in values else blake2b(text.encode(), digest_size=16).digest()

    def _update(self, where: str, current: Row, wanted: Row, columns: Sequence[int]) -> str:
        checked, names = self._checked(columns), self._names
        assignments = [f"{names[n]} = {wanted[n]}" for n in checked]
        # A column with ON UPDATE CURRENT_TIMESTAMP is assigned, so that TiDB does not set it.
        for n in sorted(self.automatic.difference(checked)):
            if n in columns:
                value = f"IF({names[n]} <=> {current[n]}, {wanted[n]}, {names[n]})"
            else:
                value = names[n]
            assignments.append(f"{names[n]} = {value}")
        condition = self._having(where, current, checked)
        return f"UPDATE {self._source} SET {', '.join(assignments)} WHERE {condition}"

    def _checked(self, columns: Sequence[int]) -> Sequence[int]:
        """Leave out the columns that TiDB changes by itself whenever another column is written."""
        return [n for n in columns if n not in self.automatic] or columns

    def _having(self, where: str, row: Row, columns: Iterable[int]) -> str:
        return " AND ".join([where, *(f"{self._exact[n]} <=> {row[n]}" for n in columns)])


def _key_comparison(column: Column) -> str:
    """Return a key column and its operator.

    With `=`, TiDB would put the constant in place of a text column in the rest of the condition,
    so the exact comparison would miss a change of its trailing spaces.
    """
    name = quoted(column.name.text)
    return f"{name} {'=' if exact_value(column) == name else '<=>'}"


def _row_id(key: bytes) -> int:
    return int.from_bytes(key[RECORD_SIZE:], "big") - (1 << 63)
