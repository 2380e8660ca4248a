"""Defines the statements and conflicts of an undo, and keeps them in a scratch database."""

from __future__ import annotations

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import chain, groupby, islice

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.history.scratch import Inserter
from bkctl.history.sources.omissions import Omissions
from bkctl.history.undo.accounts import AccountChange, ChangedAccounts
from bkctl.history.undo.execution.marks import MARK_SETTINGS
from bkctl.tidb.rewrite.write_rules import STRICT_MODE, TIDB_SETTINGS, UTC
from bkctl.verdict.notice import Message

_USUAL = f"sql_mode = '{STRICT_MODE}', time_zone = '{UTC}'"
RESET_SETTINGS = f"SET {_USUAL}"
"""The statement that takes back the `settings` of a step."""
SESSION_SETTINGS = (
    "SET NAMES utf8mb4",
    f"SET SESSION {_USUAL}, foreign_key_checks = 0, {TIDB_SETTINGS}, "
    "tidb_opt_write_row_id = 1, transaction_isolation = 'REPEATABLE-READ', "
    # Otherwise a rejected statement ends its transaction, and the next ones commit themselves.
    "tidb_constraint_check_in_place_pessimistic = 1, "
    # A commit then fails if it deletes an index entry that does not exist.
    "tidb_txn_assertion_level = 'STRICT'",
    *MARK_SETTINGS,
)
"""The statements that must precede those of an undo. No foreign key cascades after them."""

_PAGE_STEPS, _PAGE_BYTES = 200, 2 << 20
_NUMBER_BITS = 56
# Groups of these kinds come after those with only one Action. A transaction has one kind, so that a
# later undo does not take its unrelated deletes and inserts for moves.
_MIXED, _ALONE = 3, 4
_REVERTED = ("delete", "update", "insert", "overwritten")
_STEPS = (
    "SELECT number, step FROM steps WHERE number BETWEEN ? AND ? ORDER BY number, action, rowid"
)


class Action(IntEnum):
    """The kinds of undo statements, in an execution order that frees unique values before reuse."""

    DELETE = 0
    UPDATE = 1
    INSERT = 2
    GUARD = 3


class Values(Struct, frozen=True, gc=False):
    """A column's SQL literals before the change, after it, and now; None if the row is absent."""

    column: str
    before: str | None
    after: str | None
    current: str | None


class Conflict(Struct, frozen=True):
    """A row whose undo conflicts with a later write. `row` is the SQL condition that selects it."""

    table: str
    row: str
    reason: str
    values: Sequence[Values]
    is_overwritten: bool = False


class LaterWrite(Struct, frozen=True):
    """A reverted row in which other `columns` were written later, and keep their values."""

    table: str
    row: str
    columns: Sequence[str]


class Assumption(Struct, frozen=True):
    """What the stored data cannot prove about a reverted `row`, or about all if it is None."""

    table: str
    row: str | None
    text: str


class Guard(Struct, frozen=True, array_like=True):
    """A foreign key check: `source` must have a parent row, or no child row, where `row` holds."""

    source: str
    row: str
    needs_parent: bool


class Step(Struct, frozen=True, gc=False, array_like=True):
    """One SQL statement of an undo. A row that moves needs two: a DELETE and an INSERT.

    - `source` and `row`: the table or partition, and the condition that selects the row.
    - `parts`: the statement, which changes the row only if it has the expected values. Every second
      part is a value or the row's condition, in which the statements of similar rows differ.
    - `reverted`: a condition that holds if the row has the wanted values; empty for a delete.
    - `values`: the columns that the statement writes, for reporting a conflict.
    - `outcome`: the row's category in the plan's counts; empty for a row's second statement.
    - `counted_as`: the category under which the row's conflict is counted, if it has a conflict.
    - `settings`: the session variable assignments that the statement needs.
    - `check`: a query that must find a row after the statement, or "".
    - `guard`: the foreign key check, for a step that has no statement.
    - `may_be_strict`: the last setting is a lenient SQL mode that only some rows need.
    - `lenient_check`: a query that must also find a row if the statement did need that mode, or "".
    - `accounts`: the accounts that it changes, if the table has their privileges.
    """

    action: Action
    table: str
    source: str
    row: str
    parts: Sequence[str]
    reverted: str
    values: Sequence[Values]
    outcome: str
    counted_as: str = ""
    settings: Sequence[str] = ()
    check: str = ""
    guard: Guard | None = None
    may_be_strict: bool = False
    lenient_check: str = ""
    accounts: Sequence[AccountChange] = ()

    @property
    def first_attempt(self) -> Step:
        """The step in strict mode, unless it is known to need the lenient one."""
        if not self.may_be_strict:
            return self
        return replace(self, settings=self.settings[:-1], may_be_strict=False, lenient_check="")

    @property
    def statement(self) -> str:
        """The SQL statement, or "" for a foreign key check."""
        return "".join(self.parts)

    @property
    def prelude(self) -> str:
        """The SET statement for `settings`, or ""."""
        return f"SET {', '.join(self.settings)}" if self.settings else ""


class StatementGroup(Struct, frozen=True, gc=False):
    """Statements that must commit atomically. `size` counts them, without foreign key checks."""

    id: int
    size: int
    has_checks: bool
    stored_bytes: int


def in_transactions(groups: Iterable[StatementGroup]) -> Iterator[list[StatementGroup]]:
    """Divide statement groups into batches that are small enough for one transaction."""
    batch, steps, total = list[StatementGroup](), 0, 0
    for group in groups:
        batch.append(group)
        steps, total = steps + group.size, total + group.stored_bytes
        if steps >= _PAGE_STEPS or total >= _PAGE_BYTES:
            yield batch
            batch, steps, total = [], 0, 0
    if batch:
        yield batch


def _consecutive(groups: Iterable[StatementGroup]) -> Iterator[list[StatementGroup]]:
    """Divide statement groups into short runs with consecutive IDs."""
    run: list[StatementGroup] = []
    for group in groups:
        if run and (group.id != run[-1].id + 1 or len(run) == _PAGE_STEPS):
            yield run
            run = []
        run.append(group)
    if run:
        yield run


class UndoPlan:
    """An undo's pending SQL statements, its conflicts, and its row counts by table and outcome."""

    def __init__(self, database: sqlite3.Connection, omissions: Omissions | None = None) -> None:
        self.database, self.omissions = database, omissions or Omissions()
        database.executescript(
            "CREATE TABLE groups (id INTEGER PRIMARY KEY, size, has_checks, bytes);"
            "CREATE TABLE steps (number, action, step);"
            "CREATE INDEX by_group ON steps (number, action);"
            "CREATE TABLE remarks (kind, remark)"
        )
        self._added = 0
        self.accounts = ChangedAccounts(database)
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.left_out: dict[str, str] = {}
        """The reason why a changed table cannot be reverted, by its name."""
        self.remaining: list[tuple[str, str]] = []
        """The names of tables with damage that outlasts the undo, each with a description."""
        self.reloads: dict[str, str] = {}
        """The statement that makes TiDB use a system table's reverted rows, by the table's name."""
        self.notes: list[Message] = []
        self.is_from_backups = self.is_of_one_transaction = False
        self.is_busy = False
        """Whether clients kept writing to the tables, or related ones, up to the history's end."""
        self.found_txns: set[int] = set()
        """Those of the requested transactions that have changed a selected table."""

    @property
    def is_exact(self) -> bool:
        """Whether the plan reverts everything that was requested, skipping no row or table."""
        return not self.left_out and not self.total("conflicts") and not self.omissions.losses

    @property
    def size(self) -> int:
        """The number of rows to delete, update or insert."""
        return sum(map(self.total, ("delete", "update", "insert")))

    def single_batch(self) -> list[StatementGroup]:
        """Return all groups if they revert one transaction and fit into one, or else none."""
        if not self.is_of_one_transaction:
            return []
        groups = list(islice(self.groups(), _PAGE_STEPS + 1))
        steps, total = sum(e.size for e in groups), sum(e.stored_bytes for e in groups)
        return groups if steps <= _PAGE_STEPS and total <= _PAGE_BYTES else []

    def add_groups(self, groups: Iterable[Iterable[Step]]) -> None:
        """Add and count statements. A group is of one row, or of rows that depend on each other."""
        new_steps, new_groups = Inserter(self.database, "steps"), Inserter(self.database, "groups")
        guard = int(Action.GUARD)
        for steps in groups:
            number, kind, size, total, has_checks = self._added + 1, 0, 0, 0, 0
            for step in steps:
                stored, action = _ENCODER.encode(step), int(step.action)
                new_steps.add((number, action, stored), len(stored))
                total += len(stored)
                if step.check:
                    has_checks = 1
                if action != guard:
                    kind = _MIXED if size and action != kind else action
                    size += 1
                if step.outcome:
                    self.counts[step.table][step.outcome] += 1
                if step.accounts:
                    self.accounts.add(step.accounts)
            if size:
                self._added = number
                id = (_ALONE if size > _PAGE_STEPS else kind) << _NUMBER_BITS | number
                new_groups.add((id, size, has_checks, total))
        new_steps.flush()
        new_groups.flush()

    def add_conflict(self, conflict: Conflict, *, is_counted: bool = True) -> None:
        """Add a conflict. Pass `is_counted=False` if its row is counted under another key."""
        outcome = "overwritten" if conflict.is_overwritten else "conflicts"
        self.counts[conflict.table][outcome] += is_counted
        self.add_remark(conflict)

    def add_remark(self, remark: Conflict | LaterWrite | Assumption) -> None:
        """Add an entry to the list that the review and the result show."""
        row = type(remark).__name__, _ENCODER.encode(remark)
        self.database.execute("INSERT INTO remarks VALUES (?, ?)", row)

    def remove(self, groups: Iterable[StatementGroup]) -> None:
        """Remove finished statement groups from the plan."""
        self.database.executemany("DELETE FROM groups WHERE id = ?", [(one.id,) for one in groups])

    def withdraw(self) -> None:
        """Remove all statements, and count their rows as not reverted."""
        self.database.executescript(
            "DELETE FROM groups; DELETE FROM remarks WHERE kind != 'Conflict'"
        )
        self.reloads.clear()
        self.accounts.clear()
        for counts in self.counts.values():
            for outcome in _REVERTED:
                counts[outcome] = 0

    def add_results_of(self, earlier: UndoPlan) -> None:
        """Count and list the rows that an earlier plan of the same undo has reverted."""
        for table, counts in earlier.counts.items():
            self.counts[table].update({outcome: counts[outcome] for outcome in _REVERTED})
            self.counts[table]["already_reverted"] = counts["already_reverted"]
        self.accounts.add_all(earlier.accounts)
        general = {each for each in self.assumptions() if each.row is None}
        remarks: Iterable[Conflict | LaterWrite | Assumption] = chain(
            (each for each in earlier.conflicts() if each.is_overwritten),
            earlier.later_writes(),
            (each for each in earlier.assumptions() if each not in general),
        )
        for remark in remarks:
            self.add_remark(remark)
        self.omissions.add(earlier.omissions.losses)
        self.remaining += [each for each in earlier.remaining if each not in self.remaining]

    def batches(self, *, backward: bool = False) -> Iterator[list[StatementGroup]]:
        """Yield the statement groups in batches that are small enough for one transaction."""
        order = "< ? ORDER BY id DESC" if backward else "> ? ORDER BY id"
        last = 1 << 62 if backward else 0
        while True:
            rows = self.database.execute(f"SELECT * FROM groups WHERE id {order}", (last,))
            groups = (StatementGroup(id, size, bool(has), used) for id, size, has, used in rows)
            _, alike = next(groupby(groups, lambda each: each.id >> _NUMBER_BITS), (0, groups))
            batch = next(in_transactions(alike), None)
            rows.close()
            if not batch:
                return
            last = batch[-1].id
            yield batch

    def pages(
        self, groups: Iterable[StatementGroup]
    ) -> Iterator[list[tuple[StatementGroup, Step]]]:
        """Yield the statements of `groups` in execution order, in lists of limited size."""
        page, size, statements = list[tuple[StatementGroup, Step]](), 0, 0
        for run in _consecutive(groups):
            first = run[0].id % (1 << _NUMBER_BITS)
            for number, stored in self.database.execute(_STEPS, (first, first + len(run) - 1)):
                step = _STEP.decode(stored)
                if size >= _PAGE_BYTES or (statements == _PAGE_STEPS and not step.guard):
                    yield page
                    page, size, statements = [], 0, 0
                page.append((run[number - first], step))
                size, statements = size + len(stored), statements + (not step.guard)
        if page:
            yield page

    def groups(self) -> Iterator[StatementGroup]:
        """Yield all statement groups in execution order."""
        return (group for batch in self.batches() for group in batch)

    def steps(self, groups: Iterable[StatementGroup] | None = None) -> Iterator[Step]:
        """Yield the statements of some groups, or of all, in the order in which they must run."""
        pages = self.pages(self.groups() if groups is None else groups)
        return (step for page in pages for _, step in page)

    def conflicts(self) -> Iterator[Conflict]:
        """Yield the conflicts in the order in which they were found."""
        return self._remarks(Conflict)

    def later_writes(self) -> Iterator[LaterWrite]:
        """Yield the reverted rows that keep later writes to other columns."""
        return self._remarks(LaterWrite)

    def assumptions(self) -> Iterator[Assumption]:
        """Yield the assumptions under which the reverted rows are right."""
        return self._remarks(Assumption)

    def _remarks[Remark](self, kind: type[Remark]) -> Iterator[Remark]:
        query = "SELECT remark FROM remarks WHERE kind = ? ORDER BY rowid"
        for (stored,) in self.database.execute(query, (kind.__name__,)):
            yield msgspec.msgpack.decode(stored, type=kind)

    def total(self, outcome: str) -> int:
        """Return the number of rows counted in the category `outcome`, summed over all tables."""
        return sum(each[outcome] for each in self.counts.values())


_ENCODER, _STEP = msgspec.msgpack.Encoder(), msgspec.msgpack.Decoder(Step)
