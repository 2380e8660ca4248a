"""Define statements by their SQL and by what they do to rows that have an identity."""

from __future__ import annotations

from dataclasses import dataclass

from tests.integration.identity.shapes import Shape, Table, Value, Values


class RefusedError(Exception):
    """TiDB would refuse the statement, or it would match no row."""


@dataclass(frozen=True)
class Add:
    """An assignment that adds `amount` to a column's current value, as a payment does."""

    amount: int


class World:
    """The rows of a shape's tables by their identity, which is a number that is never reused."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.rows: dict[Table, dict[int, Values]] = {table: {} for table in shape.tables}
        self.assigned: set[tuple[int, str]] = set()
        """The columns that were given an absolute value, even the one that they had."""
        self._born = 0

    def copy(self) -> World:
        other = World(self.shape)
        other.rows = {table: dict(rows) for table, rows in self.rows.items()}
        other.assigned, other._born = set(self.assigned), self._born
        return other

    def find(self, table: Table, ids: tuple[int, ...]) -> list[int]:
        """Return the identities of the rows with these `id` values, in that order."""
        found = [who for id in ids for who, row in self.rows[table].items() if row["id"] == id]
        if not found:
            raise RefusedError
        return found

    def colliding(self, table: Table, values: Values) -> list[int]:
        """Return the rows that share a unique value with these values, by primary key first."""
        found = (
            who
            for column in table.unique
            for who, row in self.rows[table].items()
            if values[column] is not None and row[column] == values[column]
        )
        return list(dict.fromkeys(found))

    def insert(self, table: Table, values: Values) -> None:
        self._born += 1
        self._put(table, self._born, values)

    def update(self, table: Table, who: int, writes: dict[str, Value | Add]) -> None:
        old = self.rows[table][who]
        new = dict(old)
        for column, write in writes.items():
            if isinstance(write, Add):
                new[column] += write.amount
            else:
                new[column] = write
                self.assigned.add((who, column))
        self._put(table, who, new)
        for child, each in self._children(table, old):
            self.rows[child][each] = self.rows[child][each] | {"parent": new["id"]}

    def delete(self, table: Table, who: int) -> None:
        for child, each in self._children(table, self.rows[table].pop(who)):
            if child.on_delete == "CASCADE":
                self.delete(child, each)
            else:
                self.update(child, each, {"parent": None})

    def _put(self, table: Table, who: int, values: Values) -> None:
        if set(self.colliding(table, values)) - {who} or values["id"] < 0:
            raise RefusedError
        if values.get("parent") is not None:
            self.find(self.shape.tables[0], (values["parent"],))
        self.rows[table][who] = values

    def _children(self, table: Table, parent: Values) -> list[tuple[Table, int]]:
        return [
            (child, who)
            for child in self.shape.tables[1:]
            for who, row in self.rows[child].items()
            if child != table and row["parent"] == parent["id"]
        ]


@dataclass(frozen=True)
class Insert:
    table: Table
    values: Values

    def sql(self) -> str:
        return f"INSERT {_into(self.table, self.values)}"

    def apply(self, world: World) -> None:
        world.insert(self.table, self.values)


@dataclass(frozen=True)
class Replace:
    """A REPLACE. The row with the same primary key keeps its identity."""

    table: Table
    values: Values

    def sql(self) -> str:
        return f"REPLACE {_into(self.table, self.values)}"

    def apply(self, world: World) -> None:
        same = None
        for who in world.colliding(self.table, self.values):
            if world.rows[self.table][who]["id"] == self.values["id"]:
                same = who
            else:
                world.delete(self.table, who)
        if same is None:
            world.insert(self.table, self.values)
        else:
            world.update(self.table, same, self.values)


@dataclass(frozen=True)
class Upsert:
    table: Table
    values: Values
    writes: dict[str, Value | Add]

    def sql(self) -> str:
        return (
            f"{Insert(self.table, self.values).sql()} ON DUPLICATE KEY UPDATE {_set(self.writes)}"
        )

    def apply(self, world: World) -> None:
        found = world.colliding(self.table, self.values)
        if len(found) > 1:
            # Which of them TiDB updates depends on the order of the indexes.
            raise RefusedError
        if found:
            world.update(self.table, found[0], self.writes)
        else:
            world.insert(self.table, self.values)


@dataclass(frozen=True)
class Update:
    """An UPDATE of the rows `ids`, ordered so that adding to `id` causes no duplicate key."""

    table: Table
    ids: tuple[int, ...]
    writes: dict[str, Value | Add]

    @property
    def _is_descending(self) -> bool:
        shift = self.writes.get("id")
        return isinstance(shift, Add) and shift.amount > 0

    @property
    def ordered_ids(self) -> tuple[int, ...]:
        return tuple(sorted(self.ids, reverse=self._is_descending))

    def sql(self) -> str:
        order = f" ORDER BY id + 0{' DESC' * self._is_descending}" * (len(self.ids) > 1)
        return f"UPDATE {self.table.name} SET {_set(self.writes)} {_where(self.ids)}{order}"

    def apply(self, world: World) -> None:
        for who in world.find(self.table, self.ordered_ids):
            world.update(self.table, who, self.writes)


@dataclass(frozen=True)
class Delete:
    table: Table
    ids: tuple[int, ...]

    def sql(self) -> str:
        return f"DELETE FROM {self.table.name} {_where(self.ids)}"

    def apply(self, world: World) -> None:
        for who in world.find(self.table, self.ids):
            world.delete(self.table, who)


Statement = Insert | Replace | Upsert | Update | Delete


def literal(value: Value) -> str:
    return "NULL" if value is None else repr(value)


def _into(table: Table, values: Values) -> str:
    listed = ", ".join(literal(values[column]) for column in table.columns)
    return f"INTO {table.name} ({', '.join(table.columns)}) VALUES ({listed})"


def _set(writes: dict[str, Value | Add]) -> str:
    return ", ".join(
        f"{column} = {f'{column} {write.amount:+}' if isinstance(write, Add) else literal(write)}"
        for column, write in writes.items()
    )


def _where(ids: tuple[int, ...]) -> str:
    return f"WHERE id IN ({', '.join(map(str, ids))})"
