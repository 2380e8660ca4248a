"""Run a generated history (`Story`) on a real TiDB, and record each committed state."""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.integration.identity.model import Commit, Place, State
from tests.integration.identity.shapes import Shape, Table, Values
from tests.integration.identity.statements import Replace, World, literal
from tests.integration.identity.stories import Story, Transaction
from tests.integration.sql import Session


@dataclass
class History:
    """A story's results on TiDB. `bad` has each bad transaction's ID and a later timestamp."""

    story: Story
    commits: list[Commit] = field(default_factory=list)
    bad: list[tuple[int, int]] = field(default_factory=list)


class Stage:
    """A private TiDB database in which generated histories (`Story`) run, reusing its tables."""

    def __init__(self, sql: Session, database: str) -> None:
        self.sql, self.database = sql, database
        self._created: set[Shape] = set()
        sql.run(f"CREATE DATABASE {database}")
        sql.run(f"USE {database}")
        if sql.run("SHOW VARIABLES LIKE 'tidb_enable_fast_table_check'"):
            # The fast check does not notice a wrong index entry of a generated column.
            sql.run("SET tidb_enable_fast_table_check = 0")

    def create(self, shape: Shape) -> None:
        if shape not in self._created:
            for table in shape.tables:
                self.sql.run(table.create())
            self._created.add(shape)

    def drop(self, shape: Shape) -> None:
        for table in reversed(shape.tables):
            self.sql.run(f"DROP TABLE {table.name}")
        self._created.remove(shape)

    def fill(self, story: Story) -> None:
        """Replace the rows of the story's tables with its first rows."""
        self.create(story.shape)
        self.sql.run(f"SET time_zone = '{story.shape.zone}'")
        self.sql.run("BEGIN")
        for table in reversed(story.shape.tables):
            self.sql.run(f"DELETE FROM {table.name}")
        for each in story.first_rows:
            self.sql.run(each.sql())
        self.sql.run("COMMIT")

    def ingest(self, story: Story) -> None:
        """Import the first rows into the story's empty tables, which bypasses a log backup."""
        self.sql.run(f"SET time_zone = '{story.shape.zone}'")
        for table in story.shape.tables:
            rows = (_select(each.values) for each in story.first_rows if each.table == table)
            self.sql.run(
                f"IMPORT INTO {table.name} ({', '.join(table.columns)})"
                f" FROM {' UNION ALL '.join(rows)} WITH disable_precheck, thread = 1"
            )

    def play(self, story: Story) -> History:
        """Run a story's transactions on TiDB, and assert that the model predicts each result."""
        self.sql.run(f"SET time_zone = '{story.shape.zone}'")
        history, world, places = History(story), World(story.shape), {}
        for n, each in enumerate((Transaction(False, story.first_rows), *story.transactions)):
            world.assigned.clear()
            for statement in each.statements:
                statement.apply(world)
            if n:
                self._commit(each, history)
            state = self.read(story.shape)
            old, places = places, _locate(world, state, places)
            origins = {place: old[who] for who, place in places.items() if who in old}
            assigned = frozenset(
                (places[who], name) for who, name in world.assigned if who in places
            )
            is_replace = [type(statement) for statement in each.statements] == [Replace]
            history.commits.append(Commit(each.is_bad, state, origins, assigned, is_replace))
        return history

    def read(self, shape: Shape) -> State:
        state = {}
        for table in shape.tables:
            rows = self.sql.run(
                f"SELECT {table.handle}, {', '.join(table.columns)} FROM {table.name} USE INDEX ()"
            )
            for handle, *row in rows:
                assert (table, int(handle)) not in state, f"{table.name} has {handle} twice"
                state[table, int(handle)] = {
                    name: value and (value.decode() if name == "ts" else int(value))
                    for name, value in zip(table.columns, row, strict=True)
                }
        return state

    def check(self, shape: Shape) -> None:
        """Assert that indexes and stored generated columns are correct in the shape's time zone."""
        self.sql.run(f"SET time_zone = '{shape.zone}'")
        for table in shape.tables:
            self.sql.run(f"ADMIN CHECK TABLE {table.name}")
            if "STORED" in table.definitions:
                wrong = self.sql.run(f"SELECT * FROM {table.name} WHERE NOT day <=> DATE(ts)")
                assert not wrong, f"wrong generated columns: {wrong}"

    def select(self, table: Table, conditions: list[str], states: list[State]) -> set[Place]:
        """Return the (table, handle) of each row in `states` that matches any SQL condition."""
        rows = dict.fromkeys(
            _select(row | {table.handle: handle})
            for state in states
            for (owner, handle), row in state.items()
            if owner == table
        )
        found = self.sql.run(
            f"SELECT {table.handle} FROM ({' UNION ALL '.join(rows)}) AS {table.name}"
            f" WHERE ({') OR ('.join(conditions)})"
        )
        return {(table, int(handle)) for (handle,) in found}

    def _commit(self, transaction: Transaction, history: History) -> None:
        self.sql.run("BEGIN")
        id = self.sql.number("SELECT @@tidb_current_ts")
        for statement in transaction.statements:
            self.sql.run(statement.sql())
        self.sql.run("COMMIT")
        if transaction.is_bad:
            history.bad.append((id, self.sql.tso()))


def _select(row: Values) -> str:
    return "SELECT " + ", ".join(f"{literal(value)} AS {name}" for name, value in row.items())


def _locate(world: World, state: State, old: dict[int, Place]) -> dict[int, Place]:
    """Map each model row to its handle in TiDB, preferring its old handle among equal rows."""
    rows = {who: (table, row) for table, each in world.rows.items() for who, row in each.items()}
    places = {who: old[who] for who in rows if state.get(old.get(who)) == rows[who][1]}
    for who, (table, row) in rows.items():
        if who not in places:
            free = [
                place
                for place in state
                if place[0] == table and state[place] == row and place not in places.values()
            ]
            assert free, f"the model has {row} in {table.name}, but TiDB has {[*state.values()]}"
            places[who] = free[0]
    assert len(places) == len(state), f"TiDB has more rows than the model: {[*state.values()]}"
    return places
