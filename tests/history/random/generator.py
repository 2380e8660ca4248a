"""Generates a random history of one table: its SQL, and what each transaction did to the rows.

This module imports nothing from bkctl.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tests.history.random.tables import Handle, Row, Table, Value, caseless

Rows = dict[Handle, Row]
Writes = dict[Handle, Row | None]
"""The rows that a transaction wrote or locked, as it left them; None is a deleted row."""


@dataclass
class Transaction:
    statements: list[str] = field(default_factory=list)
    writes: Writes = field(default_factory=dict)


class Generator:
    """Generates random valid transactions on so few keys and values that they often overlap."""

    def __init__(self, table: Table, seed: str) -> None:
        self._table, self._rng = table, random.Random(seed)
        self._rows: Rows = {}
        self._former: Rows = {}
        """The first version of each row, to which some statements return."""
        self._row_id, self._clock = 0, 1_700_000_000
        self._open = Transaction()

    def initial(self) -> Transaction:
        """Return the transaction that resets the table to its initial rows."""
        self._open = Transaction([f"DELETE FROM {self._table.full_name}"])
        for _ in range(self._rng.randint(2, 5)):
            self._insert()
        return self._open

    def ordinary(self) -> Transaction:
        """Return a transaction of up to two statements."""
        actions = [*[self._update] * 4, self._insert, self._insert, self._delete, self._lock]
        return self._transaction([*actions, self._rewrite, self._restore], self._rng.randint(0, 2))

    def accident(self) -> Transaction:
        """Return a transaction of up to four statements, some of which have no WHERE."""
        actions = [self._update, self._update, self._insert, self._delete, self._lock]
        actions += [self._update_all, self._update_all, self._change_key, self._shift]
        if self._rng.random() < 0.2:
            actions.append(self._delete_all)
        return self._transaction(actions, self._rng.randint(1, 4))

    def racing(self) -> Transaction:
        """Return a transaction to run concurrently with the undo.

        It is either an ordinary one, or changes only the case or the trailing spaces of values.
        """
        return self.ordinary() if self._rng.random() < 0.6 else self._transaction([self._recase], 3)

    def _transaction(self, actions, count: int) -> Transaction:
        self._open, existing = Transaction(), set(self._rows)
        if count and any(each.is_automatic for each in self._table.columns):
            self._clock += self._rng.choice((0, 1, 1, 1))
            self._open.statements.append(f"SET timestamp = {self._clock}")
        for _ in range(count):
            (self._rng.choice(actions) if self._rows else self._insert)()
        writes = self._open.writes
        self._open.writes = {key: row for key, row in writes.items() if row or key in existing}
        return self._open

    def _insert(self, row: Row | None = None) -> None:
        table = self._table
        row = row or tuple(self._rng.choice(each.values) for each in table.columns)
        names = table.names
        values = [each.literal(value) for each, value in zip(table.columns, row, strict=True)]
        if table.key:
            handle = table.handle(row)
        else:
            self._row_id += 1
            handle = (b"%d" % self._row_id,)
            names, values = f"{names}, _tidb_rowid", [*values, str(self._row_id)]
        if self._is_free(handle, row, None):
            self._run(f"INSERT INTO {table.full_name} ({names}) VALUES ({', '.join(values)})")
            self._write(handle, row)

    def _delete(self) -> None:
        handle = self._any_row()
        self._run(f"DELETE FROM {self._table.full_name} WHERE {self._where(handle)}")
        self._write(handle, None)

    def _delete_all(self) -> None:
        self._run(f"DELETE FROM {self._table.full_name}")
        for handle in list(self._rows):
            self._write(handle, None)

    def _lock(self) -> None:
        handle = self._any_row()
        self._run(f"SELECT * FROM {self._table.full_name} WHERE {self._where(handle)} FOR UPDATE")
        self._write(handle, self._rows[handle])

    def _update(self) -> None:
        columns = self._rng.sample(self._assignable(), self._rng.randint(1, 2))
        self._assign(self._any_row(), self._random_values(columns))

    def _change_key(self) -> None:
        self._assign(
            self._any_row(), self._random_values(self._table.key or self._assignable()[:1])
        )

    def _rewrite(self) -> None:
        handle, n = self._any_row(), self._rng.choice(self._assignable())
        self._assign(handle, {n: self._rows[handle][n]})

    def _recase(self) -> None:
        """Change only the case or the trailing spaces of a value."""
        handle = self._any_row()
        similar = [
            {n: other}
            for n, value in enumerate(self._rows[handle])
            for other in self._table.columns[n].values
            if value and other and value != other and caseless(value) == caseless(other)
        ]
        if similar:
            self._assign(handle, self._rng.choice(similar))

    def _restore(self) -> None:
        """Write back a former column value or a deleted row, as a user's manual repair would."""
        handle, row = self._rng.choice(list(self._former.items()))
        if handle not in self._rows:
            self._insert(row)
        elif different := [n for n in self._assignable() if self._rows[handle][n] != row[n]]:
            n = self._rng.choice(different)
            self._assign(handle, {n: row[n]})

    def _update_all(self) -> None:
        columns = self._table.columns
        plain = [n for n in self._assignable() if not (columns[n].is_key or columns[n].is_unique)]
        values = self._random_values(self._rng.sample(plain, self._rng.randint(1, 2)))
        self._run(f"UPDATE {self._table.full_name} SET {self._assignments(values)}")
        for handle, row in list(self._rows.items()):
            self._write(handle, self._updated(row, values))

    def _shift(self) -> None:
        """Shift the unique column `rank` by one in all rows; without it, update all rows."""
        names = [each.name for each in self._table.columns]
        if "rank" not in names:
            self._update_all()
            return
        n, step = names.index("rank"), self._rng.choice((1, -1))
        self._run(
            f"UPDATE {self._table.full_name} SET `rank` = `rank` + {step} "
            f"WHERE `rank` IS NOT NULL ORDER BY `rank` {'DESC' if step > 0 else 'ASC'}"
        )
        for handle, row in list(self._rows.items()):
            if row[n] is not None:
                self._write(handle, self._updated(row, {n: b"%d" % (int(row[n]) + step)}))

    def _assign(self, handle: Handle, values: dict[int, Value]) -> None:
        table, row = self._table, self._updated(self._rows[handle], values)
        moved = table.handle(row) if table.key else handle
        if self._is_free(moved, row, handle):
            assignments = self._assignments(values)
            self._run(f"UPDATE {table.full_name} SET {assignments} WHERE {self._where(handle)}")
            if moved != handle:
                self._write(handle, None)
            self._write(moved, row)

    def _updated(self, row: Row, values: dict[int, Value]) -> Row:
        if any(row[n] != value for n, value in values.items()):
            now = f"{datetime.fromtimestamp(self._clock, UTC):%F %T}".encode()
            columns = enumerate(self._table.columns)
            values = {n: now for n, each in columns if each.is_automatic} | values
        return tuple(values.get(n, value) for n, value in enumerate(row))

    def _assignable(self) -> list[int]:
        # TiDB would choose a new row ID for a row that moves to another partition.
        return [n for n, each in enumerate(self._table.columns) if each.name != "part"]

    def _random_values(self, columns: list[int]) -> dict[int, Value]:
        return {n: self._rng.choice(self._table.columns[n].values) for n in columns}

    def _assignments(self, values: dict[int, Value], separator: str = ", ") -> str:
        columns = self._table.columns
        return separator.join(
            f"{columns[n].quoted} = {columns[n].literal(value)}" for n, value in values.items()
        )

    def _where(self, handle: Handle) -> str:
        if not self._table.key:
            return f"_tidb_rowid = {int(handle[0])}"
        return self._assignments({n: self._rows[handle][n] for n in self._table.key}, " AND ")

    def _any_row(self) -> Handle:
        return self._rng.choice(list(self._rows))

    def _is_free(self, handle: Handle, row: Row, replaced: Handle | None) -> bool:
        return not any(
            key == handle or self._table.collide(row, other)
            for key, other in self._rows.items()
            if key != replaced
        )

    def _run(self, statement: str) -> None:
        self._open.statements.append(statement)

    def _write(self, handle: Handle, row: Row | None) -> None:
        self._open.writes[handle] = row
        if row is None:
            del self._rows[handle]
        else:
            self._rows[handle] = row
            self._former.setdefault(handle, row)
