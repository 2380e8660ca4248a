"""Runs one random history in each of several tables, and compares bkctl's results with the model.

The histories of a round share their transactions, so that one command covers all of them.
This module imports nothing from bkctl.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from tests.history.random import model, reports
from tests.history.random.generator import Generator, Transaction, Writes
from tests.history.random.tables import Row, Table

_ACTIONS = ("insert", "update", "delete")


class Database(Protocol):
    """A database with the tables, and bkctl's commands on it."""

    def now(self) -> int:
        """Return a new timestamp."""

    def begin(self) -> int:
        """Start a transaction, and return its ID."""

    def commit(self, id: int, parts: dict[Table, Transaction]) -> None:
        """Run the statements of a started transaction, and commit it."""

    def rows(self, table: Table) -> list[Row]: ...

    def changes(self, start_ts: int, end_ts: int | None, txn: int | None) -> list[dict]:
        """Return the lines of `changes --format jsonl`."""

    def undo(
        self, selection: int | tuple[int, int], overwrite: bool, race: Callable[[], object]
    ) -> dict:
        """Return the result of `undo --apply --json`. Call `race` before the first statement."""


class Round:
    """Runs and checks a random history of each table, generated from one seed.

    The seed's three lowest bits select an undo by time range, `--overwrite` and a concurrent write.
    """

    def __init__(self, database: Database, tables: Sequence[Table], seed: int) -> None:
        self._database, self._seed, self._rng = database, seed, random.Random(seed)
        self._is_range, self._overwrite, self._has_race = (bool(seed & bit) for bit in (1, 2, 4))
        self._generators = {each: Generator(each, f"{seed} {each.name}") for each in tables}
        self._histories: dict[Table, list[Writes]] = {each: [] for each in tables}
        self._scripts: dict[Table, list[object]] = {each: [] for each in tables}
        self._ids: list[int] = []
        self.counts = Counter(histories=len(tables))

    def run(self) -> Counter[str]:
        """Check everything, and return how often each case occurred."""
        database, rng = self._database, self._rng
        self._commit(self._make(Generator.initial))
        start_ts = database.now()
        # An accident can start before a transaction that commits before it.
        early_id = database.begin() if rng.random() < 0.5 else None
        for _ in range(rng.randint(1, 2)):
            self._commit(self._make(Generator.ordinary))
        first, before_ts = len(self._ids), database.now()
        self._commit(self._make(Generator.accident), early_id)
        for _ in range(rng.randint(1, 2) if self._is_range else 0):
            self._commit(self._make(rng.choice((Generator.accident, Generator.ordinary))))
        accident, after_ts = range(first, len(self._ids)), database.now()
        for _ in range(rng.randint(1, 3)):
            self._commit(self._make(Generator.ordinary))
        for table in self._histories:
            self._check_rows(table, "before the undo")

        self._check_changes(database.changes(start_ts, None, None), range(1, len(self._ids)))
        selection = (before_ts, after_ts) if self._is_range else self._ids[first]
        if self._is_range:
            self._check_changes(database.changes(before_ts, after_ts, None), accident)
        else:
            self._check_changes(database.changes(selection, None, selection), accident)

        self.counts += self._check_undo(selection, accident, has_race=self._has_race)
        if self._has_race:
            # This run finds the racing writes in the history, and decides for each column.
            database.undo(selection, self._overwrite, lambda: None)
        rows = {table: Counter(database.rows(table)) for table in self._histories}
        repeated = database.undo(selection, self._overwrite, lambda: None)
        for table, expected in rows.items():
            own = [each for each in repeated["tables"] if each["table"] == table.full_name]
            written = [each[action] for each in own for action in _ACTIONS]
            # With --overwrite, a row whose key several rows have had can be put back once more.
            assert self._overwrite or not any(written), self._describe(
                table, f"a repeated undo wrote {own}"
            )
            self._compare(table, "a repeated undo", Counter(database.rows(table)), expected)
        return self.counts

    def _make(self, make: Callable[[Generator], Transaction]) -> dict[Table, Transaction]:
        return {table: make(generator) for table, generator in self._generators.items()}

    def _commit(self, parts: dict[Table, Transaction], id: int | None = None) -> None:
        self._ids.append(id or self._database.begin())
        self._database.commit(self._ids[-1], parts)
        for table, part in parts.items():
            self._histories[table].append(part.writes)
            self._scripts[table].append(part.statements)

    def _check_changes(self, lines: list[dict], numbers: range) -> None:
        commits = sorted({(int(each["commit_ts"]), int(each["start_ts"])) for each in lines})
        ids = [id for _, id in commits]
        assert ids == [id for id in self._ids if id in ids]
        assert {each["table"] for each in lines} <= {each.full_name for each in self._histories}
        for table, history in self._histories.items():
            found = Counter(
                (
                    self._ids.index(int(each["start_ts"])),
                    each["op"],
                    *(reports.image(table, each[name]) for name in ("before", "after")),
                )
                for each in lines
                if each["table"] == table.full_name
            )
            expected = Counter((n, *each) for n in numbers for each in model.changes(history, n))
            self._compare(table, "changes", found, expected)
            self.counts["changes"] += found.total()

    def _check_undo(
        self, selection: int | tuple[int, int], accident: range, *, has_race: bool
    ) -> Counter[str]:
        race = self._make(Generator.racing if has_race else lambda _: Transaction())
        expected = {
            table: model.undo(table, each, accident, race[table].writes, overwrite=self._overwrite)
            for table, each in self._histories.items()
            if model.is_plain(table, each, accident, race[table].writes)
        }
        report = self._database.undo(
            selection, self._overwrite, lambda: has_race and self._commit(race)
        )
        assert not report["left_out"]
        counts = Counter(plain=len(expected))
        for table, undo in expected.items():
            self._histories[table].append(undo.writes)
            self._scripts[table].append(f"undo of {accident}, overwrite={self._overwrite}")
            self._check_rows(table, "after the undo")
            self._check_conflicts(table, report["conflicts"], undo.conflicts)
            own = [each for each in report["tables"] if each["table"] == table.full_name]
            written = sum(each[action] for each in own for action in _ACTIONS)
            assert written == len(undo.writes), self._describe(table, f"counts {own}")
            counts["reverted"] += written
            counts.update(each.kind for each in undo.conflicts)
        return counts

    def _check_rows(self, table: Table, when: str) -> None:
        expected = Counter(model.rows_after(self._histories[table]).values())
        self._compare(table, f"rows {when}", Counter(self._database.rows(table)), expected)

    def _check_conflicts(
        self, table: Table, listed: list[dict], expected: list[model.Conflict]
    ) -> None:
        found = [
            ((reports.handle(table, each["row"]), each["overwritten"]), each)
            for each in listed
            if each["table"] == table.full_name
        ]
        keys = [(each.handle, each.kind == model.OVERWRITTEN) for each in expected]
        self._compare(table, "conflicts", Counter(key for key, _ in found), Counter(keys))
        names = [each.name for each in table.columns]
        for key, conflict in zip(keys, expected, strict=True):
            if not conflict.images:
                continue
            values = next(each["values"] for own, each in found if own == key)
            problem = self._describe(table, f"{conflict} is listed as {values}")
            assert {names.index(each["column"]) for each in values} == conflict.columns, problem
            for each in values:
                n = names.index(each["column"])
                for name, row in zip(("before", "after", "current"), conflict.images, strict=True):
                    assert (each[name] is None) == (row is None), problem
                    assert not row or reports.means(table.columns[n], each[name], row[n]), problem

    def _compare(self, table: Table, what: str, found: Counter, expected: Counter) -> None:
        missing, extra = list(expected - found), list(found - expected)
        is_same = not missing and not extra
        assert is_same, self._describe(table, f"{what}\nmissing: {missing}\nunexpected: {extra}")

    def _describe(self, table: Table, problem: str) -> str:
        steps = (f"{n}: {each}" for n, each in enumerate(self._scripts[table]))
        return "\n".join([f"seed {self._seed}, {table.name}: {problem}", table.create(), *steps])
