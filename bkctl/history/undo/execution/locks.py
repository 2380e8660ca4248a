"""Takes the locks of an undo's transaction, so that other clients wait as little as possible.

A transaction waits only for its first lock. If a later lock is unavailable, the transaction is
rolled back, which ends any deadlock before TiDB would choose a victim. Foreign key checks (guards)
lock parent rows, which the application needs for each child row that it writes, so each check runs
only once, just before the commit.
"""

from __future__ import annotations

import contextlib
import re
import sqlite3
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence

import msgspec

from bkctl.clients.sql import SqlTransaction, StatementRejectedError
from bkctl.history.undo.execution.multi_row import any_of, by_row
from bkctl.history.undo.steps import RESET_SETTINGS, Action, Step
from bkctl.user_data import private

LOCK_SETTINGS = "SET SESSION innodb_lock_wait_timeout = 1"
"""The shortest timeout that TiDB allows. A statement has no NOWAIT for its unique values."""

_TIMEOUT, _DEADLOCK, _NOWAIT = 1205, 1213, 3572
_LOCK_CLAUSE = re.compile(r" FOR UPDATE(?=\)?$)")
_GUARDS_AT_ONCE = 200
_STEP = msgspec.msgpack.Decoder(Step)
# A lock is asked for again for a share of the time that a rollback would waste.
_POLL_SHARE, _MOST_POLL_SECONDS, _POLL_PAUSE_SECONDS = 0.25, 1.0, 0.001


class LockedError(StatementRejectedError):
    """Another client holds a lock that `step` needs. `is_lasting` is set if the wait timed out."""

    def __init__(self, error: StatementRejectedError, step: Step) -> None:
        super().__init__(
            f"{error}, for {private(step.table)} where {private(step.row)}", error.code
        )
        self.step, self.is_lasting = step, error.code == _TIMEOUT


class UndoLocks:
    """Acquires the row locks of one undo transaction; raises LockedError if a lock is unavailable.

    Foreign key checks are saved in the scratch `database` until just before the commit. `guards` is
    the number of distinct checks saved so far. `has_met_lock` is set if a lock was ever refused.
    """

    def __init__(self, transaction: SqlTransaction, database: sqlite3.Connection) -> None:
        self._transaction, self._database = transaction, database
        self._since = time.monotonic()
        self.guards, self.has_met_lock = 0, False
        database.execute(
            "CREATE TABLE IF NOT EXISTS due_guards (name PRIMARY KEY, uses, has_failed, step)"
        )
        database.execute("DELETE FROM due_guards")

    @property
    def seconds(self) -> float:
        """How long the transaction has held locks."""
        return time.monotonic() - self._since

    def wait_for(self, step: Step) -> None:
        """Wait for the row lock that `step` needs. The transaction must hold no other lock yet."""
        with running(self._transaction, step):
            self._transaction.rows(lock_of(step))
        self._since = time.monotonic()

    def add(self, steps: Sequence[Step]) -> None:
        """Lock the rows that `steps` write; save their foreign key checks for `check_guards`."""
        run, written = self._database.execute, defaultdict[tuple[str, str], dict[str, Step]](dict)
        for step in steps:
            if step.action is Action.GUARD:
                name = _name_of(step)
                if not run("UPDATE due_guards SET uses = uses + 1 WHERE name = ?", name).rowcount:
                    stored = msgspec.msgpack.encode(step)
                    run("INSERT INTO due_guards VALUES (?, 1, 0, ?)", (*name, stored))
                    self.guards += 1
            # No other client asks for the row ID of a row that does not exist.
            elif step.action is not Action.INSERT or not step.row.startswith("_tidb_rowid"):
                written[step.source, step.prelude][step.row] = step
        for _, own in sorted(written.items()):
            self._lock_rows(list(own.values()))

    def check_guards(self) -> bool:
        """Run the saved foreign key checks, and return whether all pass.

        The parent rows with the most references are locked last, so that they are held briefly.
        """
        run, have_passed = self._database.execute, True
        with contextlib.closing(run("SELECT step FROM due_guards ORDER BY uses, rowid")) as rows:
            while some := rows.fetchmany(_GUARDS_AT_ONCE):
                similar = defaultdict(list)
                for (stored,) in some:
                    step = _STEP.decode(stored)
                    assert step.guard is not None
                    similar[step.prelude, step.guard.source, step.guard.needs_parent].append(step)
                for steps in similar.values():
                    for step in self._doubtful_guards(steps):
                        has_failed = not self._take(step)
                        have_passed &= not has_failed
                        query = "UPDATE due_guards SET has_failed = ? WHERE name = ?"
                        run(query, (has_failed, *_name_of(step)))
        return have_passed

    def _doubtful_guards(self, steps: Sequence[Step]) -> Sequence[Step]:
        """Run checks of one table in one statement, and return those that must be run singly."""
        guards = [each.guard for each in steps if each.guard]
        rows = [each.row for each in guards]
        query = f"SELECT {by_row(rows, range(len(rows)))} FROM {guards[0].source} WHERE "
        found = self._try_lock(f"{query}{any_of(rows)} LIMIT {len(rows)}", steps)
        if found is not None and guards[0].needs_parent:
            passed = {number for (number,) in found}
            return [each for number, each in enumerate(steps) if number not in passed]
        return steps if found is None or found else ()

    def has_failed(self, step: Step) -> bool:
        """Return whether `step` is a foreign key check that failed in `check_guards`."""
        query = "SELECT 1 FROM due_guards WHERE name = ? AND has_failed"
        return bool(self._database.execute(query, _name_of(step)).fetchone())

    def _lock_rows(self, steps: Sequence[Step]) -> None:
        """Lock rows of one table in one statement. On a conflict, bisect to find the locked row."""
        query = f"SELECT 1 FROM {steps[0].source} WHERE {any_of([each.row for each in steps])}"
        if len(steps) == 1:
            self._take(steps[0])
        elif self._try_lock(query, steps) is None:
            self._lock_rows(steps[: len(steps) // 2])
            self._lock_rows(steps[len(steps) // 2 :])

    def _try_lock(self, query: str, steps: Sequence[Step]) -> Sequence[tuple[int]] | None:
        """Lock the rows of several steps. Return None if one is locked, or for a single step."""
        if len(steps) == 1:
            return None
        try:
            with running(self._transaction, steps[0]):
                return self._transaction.rows(f"{query} FOR UPDATE NOWAIT")
        except LockedError as e:
            if e.code != _NOWAIT:
                raise
            self.has_met_lock = True
            return None

    def _take(self, step: Step) -> bool:
        """Lock a step's row with NOWAIT and brief retries; return whether the query found a row."""
        query = _LOCK_CLAUSE.sub(r"\g<0> NOWAIT", lock_of(step))
        deadline = time.monotonic() + min(_POLL_SHARE * self.seconds, _MOST_POLL_SECONDS)
        while True:
            try:
                with running(self._transaction, step):
                    return bool(self._transaction.rows(query))
            except LockedError as e:
                self.has_met_lock = True
                if e.code != _NOWAIT or time.monotonic() >= deadline:
                    raise
            time.sleep(_POLL_PAUSE_SECONDS)


def lock_of(step: Step) -> str:
    """Return the SELECT ... FOR UPDATE query that locks the row that `step` needs."""
    if step.action is Action.GUARD:
        return step.check
    return f"SELECT 1 FROM {step.source} WHERE {step.row} FOR UPDATE"


@contextlib.contextmanager
def running(transaction: SqlTransaction, step: Step) -> Iterator[None]:
    """Set a step's session variables during the block; convert lock conflicts to LockedError.

    The variables are reset after success or after TiDB rejects a statement. Any other error ends
    the session, so no reset is needed.
    """
    try:
        if step.settings:
            transaction.run(step.prelude)
        yield
    except StatementRejectedError as e:
        if step.settings:
            transaction.run(RESET_SETTINGS)
        if e.code in (_TIMEOUT, _DEADLOCK, _NOWAIT):
            raise LockedError(e, step) from None
        raise
    if step.settings:
        transaction.run(RESET_SETTINGS)


def _name_of(guard: Step) -> tuple[str]:
    return (guard.prelude + guard.check,)
