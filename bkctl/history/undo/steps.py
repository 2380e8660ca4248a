"""Defines the statements and conflicts of an undo, and keeps them in a scratch database."""

from __future__ import annotations

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum

import msgspec
from msgspec import Struct

SESSION_SETTINGS = (
    "SET NAMES utf8mb4",
    "SET SESSION sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', "
    "time_zone = '+00:00', foreign_key_checks = 0, allow_auto_random_explicit_insert = 1, "
    "tidb_opt_write_row_id = 1",
)
"""The statements that must precede those of an undo. No foreign key cascades after them."""

_PAGE_STEPS, _PAGE_BYTES = 200, 2 << 20
# Each handover follows the one that frees its value. Those that wait for each other come last.
_ORDERED_HANDOVERS = """
    WITH RECURSIVE chain (id, frees) AS (
        SELECT rowid, frees FROM handovers AS own
        WHERE NOT EXISTS (SELECT 1 FROM handovers WHERE frees = own.takes)
        UNION SELECT handovers.rowid, handovers.frees
        FROM chain JOIN handovers ON takes = chain.frees
    )
    SELECT step FROM chain CROSS JOIN handovers ON handovers.rowid = id
    UNION ALL SELECT step FROM handovers WHERE rowid NOT IN (SELECT id FROM chain)
"""


class Action(IntEnum):
    """The kinds of statements in the order in which they run, so that unique values become free."""

    DELETE = 0
    UPDATE = 1
    INSERT = 2


class Values(Struct, frozen=True):
    """A column's values as SQL literals: before the change, after it, and now; None is no row."""

    column: str
    before: str | None
    after: str | None
    current: str | None


class Conflict(Struct, frozen=True):
    """A row in which the undo meets a later write. `row` is the SQL condition that selects it."""

    table: str
    row: str
    reason: str
    values: Sequence[Values]
    is_overwritten: bool = False


class Step(Struct, frozen=True, array_like=True):
    """The statement that reverts one row.

    - `source` and `row`: the table or partition, and the condition that selects the row.
    - `statement`: changes the row only if it has the expected values.
    - `reverted`: a condition that holds if the row has the wanted values; empty for a delete.
    - `values`: the columns that the statement writes, for reporting a conflict.
    - `counted_as`: how the plan has counted a conflict in this row, if it has one.
    """

    action: Action
    table: str
    source: str
    row: str
    statement: str
    reverted: str
    values: Sequence[Values]
    counted_as: str = ""


class Handover(Struct, frozen=True):
    """Digests of the unique values that an update frees and takes; None for a value with NULL."""

    frees: bytes | None
    takes: bytes | None


class Plan:
    """The statements that have not run yet, the conflicts, and row counts by table and outcome."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(
            "CREATE TABLE steps (id INTEGER PRIMARY KEY, step); CREATE TABLE conflicts (conflict);"
            "CREATE TABLE handovers (frees, takes, step);"
            "CREATE INDEX freed ON handovers (frees); CREATE INDEX taken ON handovers (takes)"
        )
        self._added = 0
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.left_out: dict[str, str] = {}
        """The reason why a changed table cannot be reverted, by its name."""
        self.notes: list[str] = []

    def add(self, step: Step) -> None:
        """Add a statement."""
        self._added += 1
        id = step.action << 56 | self._added
        self._database.execute("INSERT INTO steps VALUES (?, ?)", (id, _ENCODER.encode(step)))

    def add_handover(self, step: Step, handover: Handover) -> None:
        """Keep an update of a unique value until `order_handovers` adds it."""
        row = handover.frees, handover.takes, _ENCODER.encode(step)
        self._database.execute("INSERT INTO handovers VALUES (?, ?, ?)", row)

    def order_handovers(self) -> None:
        """Add the updates of unique values, in an order in which each finds its value free."""
        for (stored,) in self._database.execute(_ORDERED_HANDOVERS):
            self.add(_STEP.decode(stored))
        self._database.execute("DELETE FROM handovers")

    def add_conflict(self, conflict: Conflict) -> None:
        """Add and count a conflict."""
        self.counts[conflict.table]["overwritten" if conflict.is_overwritten else "conflicts"] += 1
        self._database.execute("INSERT INTO conflicts VALUES (?)", (_ENCODER.encode(conflict),))

    def remove(self, ids: Iterable[int]) -> None:
        """Remove statements that need not run again."""
        self._database.executemany("DELETE FROM steps WHERE id = ?", [(id,) for id in ids])

    def pages(self, *, backward: bool = False) -> Iterator[dict[int, Step]]:
        """Yield the statements by ID, in groups that suit one transaction."""
        order = "< ? ORDER BY id DESC" if backward else "> ? ORDER BY id"
        last = 1 << 62 if backward else 0
        while True:
            page, size = {}, 0
            rows = self._database.execute(f"SELECT * FROM steps WHERE id {order}", (last,))
            for last, stored in rows:
                page[last] = _STEP.decode(stored)
                size += len(stored)
                if len(page) == _PAGE_STEPS or size >= _PAGE_BYTES:
                    break
            rows.close()
            if not page:
                return
            yield page

    def steps(self) -> Iterator[Step]:
        """Yield the statements in the order in which they must run."""
        return (step for page in self.pages() for step in page.values())

    def conflicts(self) -> Iterator[Conflict]:
        """Yield the conflicts in the order in which they were found."""
        for (stored,) in self._database.execute("SELECT conflict FROM conflicts ORDER BY rowid"):
            yield msgspec.msgpack.decode(stored, type=Conflict)

    def total(self, outcome: str) -> int:
        """Return the number of rows with an outcome in all tables."""
        return sum(each[outcome] for each in self.counts.values())


_ENCODER, _STEP = msgspec.msgpack.Encoder(), msgspec.msgpack.Decoder(Step)
