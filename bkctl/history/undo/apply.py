"""Runs the statements of an undo in small transactions, while other clients keep writing.

A transaction first locks its rows without waiting, so it causes no deadlock with another client.
If a row is locked, the batch is split, and only a single group waits. A statement that finds other
values than expected is a conflict, and leaves its entire group alone. A group that meets a
duplicate value is tried again after the others, which may free that value.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, groupby

from msgspec import Struct
from msgspec.structs import replace

from bkctl.history.undo.decide import INSERTED_AGAIN, ROW_CHANGED, ROW_DELETED
from bkctl.history.undo.dependencies import DEPENDENT
from bkctl.history.undo.literals import NULL, bytes_literal
from bkctl.history.undo.marks import MARK
from bkctl.history.undo.steps import RESET_SETTINGS, Action, Conflict, Group, Plan, Step
from bkctl.tidb.schema.ddl import quoted
from bkctl.tikv.sql import SqlClient, SqlTransaction, StatementRejectedError

_DUPLICATE = 1062
# Lock wait timeout, deadlock, NOWAIT, schema change, retryable error, write conflict.
_TRANSIENT = frozenset({1205, 1213, 3572, 8022, 8028, 9007})
# A value that the column, a CHECK constraint or the partitions do not allow any more.
_INVALID_VALUE = frozenset({1048, 1264, 1265, 1292, 1364, 1366, 1406, 1526, 1748, 3819})
# The transaction exceeds txn-total-size-limit or tidb_mem_quota_query.
_TOO_LARGE = frozenset({8004, 8175})
# An index entry is not the one that TiDB computes from its row.
_INCONSISTENT = frozenset({8133, 8134, 8138, 8139, 8140, 8141})
_ATTEMPTS = 5
_OTHER_VALUES = "TiDB would store other values than the row had, such as in a generated column"
_SET_BACK = (
    "the row has its old values again, but the source does not show who wrote them; if an earlier "
    "undo did, --pd shows that"
)


class _Failure(Struct, frozen=True):
    """A statement that changed no row or failed its check, and its error if it had one."""

    step: Step
    error: StatementRejectedError | None = None
    is_inexact: bool = False


class Applier:
    """Applies a plan, and updates its conflicts and counts. `advance` gets numbers of rows done."""

    def __init__(self, sql: SqlClient, plan: Plan, advance: Callable[[int], None]) -> None:
        self._sql, self._plan, self._advance = sql, plan, advance
        self._finished = 0
        self._is_last_pass = False

    def run(self) -> None:
        """Run all statements. After an error, the committed transactions remain."""
        for number in count():
            finished = self._finished
            # Shifted values of an expression index can be reverted only in one direction.
            for batch in self._plan.batches(backward=number % 2 == 1):
                self._run_batch(batch)
            if self._is_last_pass:
                return
            self._is_last_pass = self._finished == finished

    def run_atomically(self) -> None:
        """Run all statements in one transaction, or none if any of them meets a conflict."""
        self._is_last_pass = True
        attempt = 1
        while True:
            try:
                failures, rows = self._try_transaction(self._plan.groups(), waits=True)
            except StatementRejectedError as e:
                if e.code not in _TRANSIENT or attempt == _ATTEMPTS:
                    raise
                attempt += 1
                continue
            if not failures:
                self._advance(rows)
                for batch in self._plan.batches():
                    self._plan.remove(batch)
                return
            for group, failure in failures.items():
                self._examine(group, failure)
            if not self._plan.is_exact:
                self._plan.withdraw()
                return

    def reload(self) -> None:
        """Make TiDB use the reverted rows of system tables, or record that it does not yet."""
        for table, statement in self._plan.reloads.items():
            try:
                self._sql.rows(statement)
            except StatementRejectedError as e:
                damage = f"TiDB does not use the reverted rows until you run {statement} ({e})"
                self._plan.remaining.append((table, damage))
        self._plan.reloads.clear()

    def _run_batch(self, groups: Sequence[Group], attempt: int = 1) -> None:
        try:
            while groups:
                waits = len(groups) == 1 and (groups[0].size == 1 or attempt > 1)
                failures, rows = self._try_transaction(groups, waits=waits)
                if not failures:
                    self._finish(groups, rows)
                    return
                for group, failure in failures.items():
                    self._examine(group, failure)
                groups = [each for each in groups if each not in failures]
        except StatementRejectedError as e:
            if e.code not in _TRANSIENT | _TOO_LARGE | _INCONSISTENT or attempt == _ATTEMPTS:
                raise
            if len(groups) > 1:
                self._run_batch(groups[: len(groups) // 2])
                self._run_batch(groups[len(groups) // 2 :])
            elif e.code in _TOO_LARGE:
                self._leave_alone(groups[0], f"its group is too large for one transaction ({e})")
            elif e.code in _INCONSISTENT:
                self._leave_alone(groups[0], f"its index entries do not match its values ({e})")
            else:
                self._run_batch(groups, attempt + 1)

    def _try_transaction(
        self, groups: Iterable[Group], *, waits: bool
    ) -> tuple[dict[Group, _Failure], int]:
        """Commit all statements, or none. Return the groups that failed, and the number of rows.

        A commit would record a lock on a row that a statement did not change, which could look like
        a write to the next undo.
        """
        failures: dict[Group, _Failure] = {}
        rows = 0
        with self._sql.transaction() as transaction:
            for page in self._plan.pages(groups):
                if not waits:
                    _lock(transaction, (step for _, step in page))
                for group, step in page:
                    rows += bool(step.outcome)
                    if group not in failures and (failure := _run(transaction, step)):
                        failures[group] = failure
                if failures:
                    return failures, 0
            transaction.run(MARK)
            transaction.commit()
        return failures, rows

    def _examine(self, group: Group, failure: _Failure) -> None:
        """Find out why a statement had no effect, and record that unless it is tried again."""
        step, error = failure.step, failure.error
        columns = "".join(f", CAST({quoted(each.column)} AS BINARY)" for each in step.values)
        with self._sql.transaction() as transaction, _settings(transaction, step):
            found = transaction.rows(
                f"SELECT {step.reverted or 'FALSE'}{columns} FROM {step.source} WHERE {step.row}"
            )
        is_reverted = found[0][0] if found else step.outcome == "delete"
        if is_reverted and group.size == 1 and step.action is Action.DELETE:
            counts = self._plan.counts[step.table]
            counts.subtract([step.outcome])
            counts["already_reverted"] += 1
            self._finish([group], 1)
            return
        if failure.is_inexact:
            reason = step.problem or _OTHER_VALUES
        elif found and step.action is Action.INSERT and group.size == 1:
            reason = _SET_BACK if is_reverted else INSERTED_AGAIN
        elif error is not None:
            is_duplicate = error.code == _DUPLICATE
            if is_duplicate and not self._is_last_pass:
                return
            reason = f"{'a unique value is in use' if is_duplicate else 'invalid value'} ({error})"
        elif found:
            reason = _SET_BACK if is_reverted else ROW_CHANGED
        else:
            reason = ROW_DELETED
        current = [_literal(each) for each in found[0][1:]] if found else []
        values = [
            replace(each, current=current[n] if found else None)
            for n, each in enumerate(step.values)
        ]
        self._leave_alone(group, DEPENDENT, Conflict(step.table, step.row, reason, values))

    def _leave_alone(self, group: Group, reason: str, cause: Conflict | None = None) -> None:
        """Record all rows of a group as conflicts; the one that has failed as `cause`."""
        rows = 0
        for step in self._plan.steps([group]):
            if step.action is Action.GUARD:
                continue
            conflict = Conflict(step.table, step.row, reason, step.values)
            if step.outcome:
                rows += 1
                self._plan.counts[step.table].subtract(
                    filter(None, (step.outcome, step.counted_as))
                )
            if cause and (step.table, step.row) == (cause.table, cause.row):
                conflict = cause
            self._plan.add_conflict(conflict, is_counted=bool(step.outcome))
        self._finish([group], rows)

    def _finish(self, groups: Sequence[Group], rows: int) -> None:
        self._plan.remove(groups)
        self._finished += len(groups)
        self._advance(rows)


def _lock(transaction: SqlTransaction, steps: Iterable[Step]) -> None:
    existing = sorted((each.source, each.row) for each in steps if each.action < Action.INSERT)
    for source, own in groupby(existing, lambda each: each[0]):
        rows = " OR ".join(row for _, row in own)
        transaction.run(f"SELECT 1 FROM {source} WHERE {rows} FOR UPDATE NOWAIT")


def _run(transaction: SqlTransaction, step: Step) -> _Failure | None:
    try:
        with _settings(transaction, step):
            if step.statement and not transaction.run(step.statement):
                return _Failure(step)
            if step.check and not transaction.rows(step.check):
                return _Failure(step, is_inexact=True)
            return None
    except StatementRejectedError as e:
        if e.code != _DUPLICATE and e.code not in _INVALID_VALUE:
            raise
        return _Failure(step, e)


@contextlib.contextmanager
def _settings(transaction: SqlTransaction, step: Step) -> Iterator[None]:
    """Apply a step's settings during the block. Any error but a rejection ends the session."""
    if not step.settings:
        yield
        return
    try:
        transaction.run(step.prelude)
        yield
    except StatementRejectedError:
        transaction.run(RESET_SETTINGS)
        raise
    transaction.run(RESET_SETTINGS)


def _literal(value: bytes | None) -> str:
    return NULL if value is None else bytes_literal(value)
