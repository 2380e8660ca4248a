"""Generate histories from a seed: initial rows, bad and good transactions, and undo options."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from random import Random

from tests.integration.identity.shapes import Shape, Table, Value, Values
from tests.integration.identity.statements import (
    Add,
    Delete,
    Insert,
    RefusedError,
    Replace,
    Statement,
    Update,
    Upsert,
    World,
)

_TEMPORARY = 9999
_TIMES = ("2024-03-01 03:00:00", "2024-03-01 22:30:00", "2024-07-09 12:00:00", None)
_PLOTS = ("B", "BG", "BG", "BG", "BGG", "BGG", "GBGGG", "BB", "BBG", "BGB", "BGBG", "BGBGBG")
"""The orders of bad and good transactions."""


class Way(Enum):
    APPLY = "--apply"
    FILE = "mysql <file"
    FORCED_FILE = "mysql --force <file"


class Selection(Enum):
    IDS = "--txn for each"
    RANGE = "--start-ts and --end-ts"
    REVERSE = "one run each, the last first"


@dataclass(frozen=True)
class Transaction:
    is_bad: bool
    statements: tuple[Statement, ...]


@dataclass(frozen=True)
class Story:
    seed: int
    shape: Shape
    first_rows: tuple[Insert, ...]
    transactions: tuple[Transaction, ...]
    way: Way
    selection: Selection

    @property
    def has_later_writes(self) -> bool:
        return "BG" in "".join("GB"[each.is_bad] for each in self.transactions)

    def __str__(self) -> str:
        lines = [f"-- seed {self.seed}; {self.way.value}; {self.selection.value}"]
        lines += [f"SET time_zone = '{self.shape.zone}';"]
        lines += [f"{table.create().strip()};" for table in self.shape.tables]
        lines += [f"{each.sql()};" for each in self.first_rows]
        for each in self.transactions:
            body = " ".join(f"{statement.sql()};" for statement in each.statements)
            lines.append(f"/* {'BAD' if each.is_bad else 'good'} */ BEGIN; {body} COMMIT;")
        return "\n".join(lines)


def make_up(seed: int, shape: Shape) -> Story:
    random = Random(seed)
    author = _Author(random, shape)
    first_rows = author.first_rows()
    plot = random.choice(_PLOTS)
    transactions = tuple(author.transaction(is_bad=each == "B") for each in plot)
    selections = [Selection.IDS]
    if "G" not in plot.strip("G"):
        selections.append(Selection.RANGE)
    if plot.count("B") > 1:
        selections.append(Selection.REVERSE)
    way = random.choice((Way.APPLY, Way.APPLY, Way.FILE, Way.FORCED_FILE))
    return Story(seed, shape, first_rows, transactions, way, random.choice(selections))


class _Author:
    """Generates random statements that TiDB accepts. In half of the histories, rows look alike."""

    def __init__(self, random: Random, shape: Shape) -> None:
        self._random, self._shape = random, shape
        self._world = World(shape)
        self._is_uniform = random.random() < 0.5

    def first_rows(self) -> tuple[Insert, ...]:
        rows: list[Insert] = []
        for table in self._shape.tables:
            for id in range(1, self._random.randint(3, 6)):
                row = Insert(table, self._row(table) | {"id": id if table.has_key else id // 2 + 1})
                while not self._try([row]):
                    row = Insert(table, self._row(table) | {"id": id})
                rows.append(row)
        return tuple(rows)

    def transaction(self, *, is_bad: bool) -> Transaction:
        kinds = [self._pay, self._assign, self._delete, self._insert, self._shift, self._jump]
        kinds += [self._swap_keys, self._replace, self._upsert, self._reuse_key]
        kinds += [self._swap_unique, self._reuse_unique]
        kinds += [self._shift, self._jump] if is_bad else [self._pay] * 6 + [self._delete] * 2
        before, statements = self._world.rows, []
        count = self._random.choice((1, 1, 1, 2, 3))
        while count > 0 or self._world.rows == before:
            table = self._random.choice(self._shape.tables)
            kind = self._random.choice(kinds) if self._world.rows[table] else self._insert
            if (more := kind(table)) and self._try(more):
                statements += more
                count -= 1
        return Transaction(is_bad, tuple(statements))

    def _try(self, statements: list[Statement]) -> bool:
        world = self._world.copy()
        try:
            for each in statements:
                each.apply(world)
        except RefusedError:
            return False
        self._world = world
        return True

    def _value(self, column: str) -> Value:
        choose = self._random.choice
        if column == "id":
            return self._random.randint(1, 8)
        if column == "u":
            return choose((*range(1, 8), *[None] * (7 if self._is_uniform else 1)))
        if column == "ts":
            return choose(_TIMES[:2] if self._is_uniform else _TIMES)
        if column == "parent":
            return choose([None, *self._ids(self._shape.tables[0]) * 3])
        if column == "a":
            return self._random.randrange(2 if self._is_uniform else 1000)
        return 100 if self._is_uniform else choose((100, self._random.randrange(1000)))

    def _row(self, table: Table) -> Values:
        return {column: self._value(column) for column in table.columns}

    def _ids(self, table: Table) -> list[int]:
        return sorted({row["id"] for row in self._world.rows[table].values()})

    def _one(self, table: Table) -> Values:
        return self._random.choice(list(self._world.rows[table].values()))

    def _some(self, table: Table) -> tuple[int, ...]:
        ids = self._ids(table)
        count = min(len(ids), self._random.choice((1, 1, 2, 9)))
        return tuple(sorted(self._random.sample(ids, count)))

    def _payment(self) -> dict[str, Add]:
        return {"bal": Add(self._random.choice((10, -10, 10, -10, 7)))}

    def _assignment(self, table: Table) -> Values:
        column = self._random.choice(("a", *table.more))
        return {column: self._value(column)}

    def _perhaps_more(self, table: Table) -> dict[str, Value | Add]:
        return self._random.choice(({}, {}, {}, self._payment(), self._assignment(table)))

    def _pay(self, table: Table) -> list[Statement]:
        return [Update(table, self._some(table), self._payment())]

    def _assign(self, table: Table) -> list[Statement]:
        return [Update(table, self._some(table), self._assignment(table))]

    def _delete(self, table: Table) -> list[Statement]:
        return [Delete(table, self._some(table))]

    def _insert(self, table: Table) -> list[Statement]:
        return [Insert(table, self._row(table))]

    def _shift(self, table: Table) -> list[Statement]:
        ids = self._ids(table)
        writes = {"id": Add(self._random.choice((1, 1, -1, 2)))} | self._perhaps_more(table)
        return self._move(table, tuple(ids[self._random.randrange(len(ids)) // 2 :]), writes)

    def _jump(self, table: Table) -> list[Statement]:
        writes = {"id": self._random.choice((Add(100), self._value("id")))}
        return self._move(table, self._some(table), writes | self._perhaps_more(table))

    def _move(self, table: Table, ids: tuple[int, ...], writes: dict) -> list[Statement]:
        update = Update(table, ids, writes)
        if not self._is_parent(table):
            return [update]
        # TiDB cascades after the statement, so a shift of several parents can move a child twice.
        return [Update(table, (id,), writes) for id in update.ordered_ids]

    def _is_parent(self, table: Table) -> bool:
        return table in self._shape.tables[:-1]

    def _swap_keys(self, table: Table) -> list[Statement]:
        one, other = self._one(table)["id"], self._one(table)["id"]
        return [
            Update(table, (one,), {"id": _TEMPORARY}),
            Update(table, (other,), {"id": one} | self._perhaps_more(table)),
            Update(table, (_TEMPORARY,), {"id": other}),
        ]

    def _replace(self, table: Table) -> list[Statement]:
        if self._is_parent(table):
            # Whether it cascades depends on whether the values differ.
            return []
        return [Replace(table, self._row(table))]

    def _upsert(self, table: Table) -> list[Statement]:
        writes = self._random.choice(
            (self._payment(), self._assignment(table), {"id": self._value("id")})
        )
        return [Upsert(table, self._row(table), writes)]

    def _reuse_key(self, table: Table) -> list[Statement]:
        id = self._one(table)["id"]
        free = self._random.choice((Delete(table, (id,)), Update(table, (id,), {"id": Add(100)})))
        move = Update(table, (self._one(table)["id"],), {"id": id})
        return [free, self._random.choice((move, Insert(table, self._row(table) | {"id": id})))]

    def _swap_unique(self, table: Table) -> list[Statement]:
        if "u" not in table.more:
            return []
        one, other = self._one(table), self._one(table)
        return [
            Update(table, (one["id"],), {"u": _TEMPORARY}),
            Update(table, (other["id"],), {"u": one["u"]}),
            Update(table, (one["id"],), {"u": other["u"]}),
        ]

    def _reuse_unique(self, table: Table) -> list[Statement]:
        if "u" not in table.more:
            return []
        one, other = self._one(table), self._one(table)
        ids, taken = (one["id"],), {"u": one["u"]}
        free = Delete(table, ids), Update(table, ids, {"u": self._value("u")})
        take = Insert(table, self._row(table) | taken), Update(table, (other["id"],), taken)
        return [self._random.choice(free), self._random.choice(take)]
