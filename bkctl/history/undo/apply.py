"""Runs the statements of an undo in small transactions, while other clients keep writing.

A transaction first locks its rows without waiting, so it causes no deadlock with another client.
If a row is locked, the group is split, and only a single statement waits. A statement that finds
other values than expected is a conflict. One that meets a duplicate value is tried again after the
others, which may free that value.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count, groupby

from msgspec.structs import replace

from bkctl.history.undo.decide import INSERTED_AGAIN, ROW_CHANGED, ROW_DELETED
from bkctl.history.undo.literals import NULL, bytes_literal
from bkctl.history.undo.steps import Action, Conflict, Plan, Step
from bkctl.tidb.schema.ddl import quoted
from bkctl.tikv.sql import SqlClient, StatementRejectedError

_DUPLICATE = 1062
# Lock wait timeout, deadlock, NOWAIT, schema change, retryable error, write conflict.
_TRANSIENT = frozenset({1205, 1213, 3572, 8022, 8028, 9007})
# A value that the column, a CHECK constraint or the partitions do not allow any more.
_INVALID_VALUE = frozenset({1048, 1264, 1265, 1292, 1364, 1366, 1406, 1526, 1748, 3819})
_ATTEMPTS = 5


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
            # Shifted unique values can be reverted only in one direction.
            for page in self._plan.pages(backward=number % 2 == 1):
                self._run_group(page)
            if self._is_last_pass:
                return
            self._is_last_pass = self._finished == finished

    def _run_group(self, steps: Mapping[int, Step], attempt: int = 1) -> None:
        try:
            while steps and (failures := self._try_transaction(steps)):
                for id, error in failures.items():
                    self._examine(id, steps[id], error)
                steps = {id: step for id, step in steps.items() if id not in failures}
        except StatementRejectedError as e:
            if e.code not in _TRANSIENT or attempt == _ATTEMPTS:
                raise
            items = list(steps.items())
            if len(items) == 1:
                self._run_group(steps, attempt + 1)
            else:
                self._run_group(dict(items[: len(items) // 2]))
                self._run_group(dict(items[len(items) // 2 :]))
        else:
            self._finish(list(steps))

    def _try_transaction(
        self, steps: Mapping[int, Step]
    ) -> dict[int, StatementRejectedError | None]:
        """Commit all statements; or commit none, and return the errors of those without effect.

        A commit would record a lock on such a row, which looks like a write to the next undo.
        """
        failures: dict[int, StatementRejectedError | None] = {}
        with self._sql.transaction() as transaction:
            for source, own in groupby(steps.values(), lambda step: step.source):
                rows = " OR ".join(step.row for step in own if step.action is not Action.INSERT)
                if rows and len(steps) > 1:
                    transaction.run(f"SELECT 1 FROM {source} WHERE {rows} FOR UPDATE NOWAIT")
            for id, step in steps.items():
                try:
                    if not transaction.run(step.statement):
                        failures[id] = None
                except StatementRejectedError as e:
                    if e.code != _DUPLICATE and e.code not in _INVALID_VALUE:
                        raise
                    failures[id] = e
            if not failures:
                transaction.commit()
        return failures

    def _examine(self, id: int, step: Step, error: StatementRejectedError | None) -> None:
        """Find out why a statement had no effect, and record that unless it is tried again."""
        columns = "".join(f", CAST({quoted(each.column)} AS BINARY)" for each in step.values)
        found = self._sql.rows(
            f"SELECT {step.reverted or 'FALSE'}{columns} FROM {step.source} WHERE {step.row}"
        )
        if found and step.action is Action.INSERT:
            reason = INSERTED_AGAIN
        elif error is not None:
            is_duplicate = error.code == _DUPLICATE
            if is_duplicate and not self._is_last_pass:
                return
            reason = f"{'a unique value is in use' if is_duplicate else 'invalid value'} ({error})"
        else:
            reason = ROW_CHANGED if found else ROW_DELETED
        counts = self._plan.counts[step.table]
        counts[step.action.name.lower()] -= 1
        if found[0][0] if found else step.action is Action.DELETE:
            counts["already_reverted"] += 1
        else:
            current = [_literal(each) for each in found[0][1:]] if found else []
            values = [
                replace(each, current=current[n] if found else None)
                for n, each in enumerate(step.values)
            ]
            if step.counted_as:
                counts[step.counted_as] -= 1
            self._plan.add_conflict(Conflict(step.table, step.row, reason, values))
        self._finish([id])

    def _finish(self, ids: list[int]) -> None:
        self._plan.remove(ids)
        self._finished += len(ids)
        self._advance(len(ids))


def _literal(value: bytes | None) -> str:
    return NULL if value is None else bytes_literal(value)
