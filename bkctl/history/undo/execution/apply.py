"""Runs the statements of an undo in short transactions, while other clients keep writing.

Statements that must commit together form a group. A transaction runs up to 200 statements, merged
into multi-row statements; if one of those fails, the transaction is repeated row by row. If it
meets another client's lock, it is rolled back, and a small transaction waits for that lock.
If a statement finds unexpected values, that is a conflict, and its entire group is skipped. A group
that meets a long-held lock or a duplicate unique value is retried after the remaining groups, which
may free the value.

One small transaction is reverted in one commit, so that no client sees half of it. Only if its rows
are locked again and again is it divided like any other plan.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, chain, count, groupby, islice

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.sql import SqlClient, SqlTransaction, StatementRejectedError
from bkctl.export.formats.value_literals import NULL, bytes_literal
from bkctl.history.undo.decide import INSERTED_AGAIN, ROW_CHANGED, ROW_DELETED
from bkctl.history.undo.execution.locks import LockedError, UndoLocks, lock_of, running
from bkctl.history.undo.execution.marks import MARK
from bkctl.history.undo.execution.multi_row import merged, merged_check, similar_steps
from bkctl.history.undo.rules.constraints import HAS_CHILDREN, PARENT_GONE
from bkctl.history.undo.rules.dependencies import DEPENDENT
from bkctl.history.undo.steps import (
    Action,
    Conflict,
    StatementGroup,
    Step,
    UndoPlan,
    in_transactions,
)
from bkctl.tidb.schema.ddl import quoted

_SORTED_GROUPS = 16_384
# A transaction has twice as many rows as the previous one, up to a limit.
_FIRST_ROWS, _MOST_ROWS = 12, 200
# The undo cannot see that a client waits for it. So its transactions are short if the history shows
# that clients use these tables, and for a while after it has met a lock. They then lock few rows,
# or without foreign keys a thousandth of the plan's rows.
_ROWS_AFTER_LOCK, _MOST_CAREFUL_ROWS, _CAREFUL_SHARE, _CAREFUL_SECONDS = 4, 12, 1000, 30.0
_MOST_PAUSE_SECONDS = 1.0
# The undo fails once locks have cost this much time without any progress.
_PATIENCE_SECONDS, _LEAST_LOSS_SECONDS = 250.0, 0.25

_NULL, _DUPLICATE = 1048, 1062
# Lock wait timeout, deadlock, NOWAIT, schema change, retryable error, write conflict.
_TRANSIENT = frozenset({1205, 1213, 3572, 8022, 8028, 9007})
# Access is denied, the cluster is read-only, TiDB is out of memory, the transaction's locks have
# expired, or the session's resource group is missing or throttles it.
_SESSION_STATES = frozenset(
    {1044, 1142, 1143, 1227, 1290, 1836, 8121, 8176, 8229, 8249, 8252, 8253, 8254}
)
# TiDB has no error numbers for these failures of its requests to TiKV and PD.
_UNKNOWN_ERROR = 1105
_FAILED_REQUEST = re.compile(
    "disk full|no available connections|rpc error|context (canceled|deadline exceeded)", re.I
)
# The transaction exceeds txn-total-size-limit or tidb_mem_quota_query.
_TOO_LARGE = frozenset({8004, 8175})
# An index entry is not the one that TiDB computes from its row.
_INCONSISTENT = frozenset({8133, 8134, 8138, 8139, 8140, 8141})
_ATTEMPTS = 5
_OTHER_VALUES = "TiDB would store other values than the row had, such as in a generated column"
_LARGE_GROUP = "the rows that must be reverted together are too large for one transaction"
_WRONG_ENTRIES = "the row's index entries do not match its values"
_SET_BACK = (
    "the row has its old values again, but the source does not show who wrote them; if an earlier "
    "undo did, read the cluster with --pd to confirm that"
)


class _Failure(Struct, frozen=True):
    """A statement that changed no row or failed its check, and its error if it had one."""

    step: Step
    error: StatementRejectedError | None = None
    is_inexact: bool = False


class UndoApplier:
    """Runs an undo plan's SQL statements, and updates the plan's conflicts and row counts.

    `advance` is called with the number of newly finished rows, to report progress.
    """

    def __init__(self, sql: SqlClient, plan: UndoPlan, advance: Callable[[int], None]) -> None:
        self._sql, self._plan, self._advance = sql, plan, advance
        self._finished = 0
        self._is_last_pass = self._stays_whole = False
        self._most_rows, self._careful_until = _FIRST_ROWS, -math.inf
        self._careful_rows = min(max(plan.size // _CAREFUL_SHARE, _MOST_CAREFUL_ROWS), _MOST_ROWS)
        self._lasting_locks: set[str] = set()
        self._setbacks, self._lost_seconds = 0, 0.0

    def run(self) -> None:
        """Run all statements. After an error, the committed transactions remain."""
        if whole := self._plan.single_batch():
            self._most_rows, self._stays_whole = _MOST_ROWS, True
            self._run_batch(whole)
            self._stays_whole = False
        for number in count():
            finished = self._finished
            self._lasting_locks.clear()
            # Shifted values of an expression index can be reverted only in one direction.
            for batch in self._batches(backward=number % 2 == 1):
                self._run_batch(batch)
            if next(self._plan.groups(), None) is None:
                return
            self._is_last_pass = self._finished == finished and not self._lasting_locks

    def run_atomically(self) -> None:
        """Run all statements in one transaction, or none if any of them meets a conflict."""
        self._is_last_pass = True
        attempt, awaited = 1, None
        while True:
            started = time.monotonic()
            try:
                failures = self._try_transaction(None, awaited)
            except LockedError as e:
                self._give_way(e, time.monotonic() - started)
                awaited = e.step
                continue
            except StatementRejectedError as e:
                if e.code not in _TRANSIENT or attempt == _ATTEMPTS:
                    raise
                attempt += 1
                continue
            if not failures:
                return
            awaited = None
            for group, failure in failures.items():
                self._examine(group, failure)
            if not self._plan.is_exact:
                self._plan.withdraw()
                return

    def _batches(self, *, backward: bool) -> Iterator[list[StatementGroup]]:
        """Yield the plan's statement groups in batches, sorted by their foreign key checks.

        Rows with the same parent row then share a transaction, which locks the parent only once.
        With `backward`, the plan is read from its end.
        """
        for action, batches in groupby(self._plan.batches(backward=backward), self._action_of):
            if action is None:
                yield from batches
                continue
            groups = chain.from_iterable(batches)
            while some := sorted(islice(groups, _SORTED_GROUPS), key=self._guards_of):
                yield from in_transactions(some)

    def _action_of(self, batch: Sequence[StatementGroup]) -> Action | None:
        """Return a batch's statement kind if it can be sorted by foreign key checks, or None.

        That requires that each group has one statement, and that some group has a check.
        """
        if any(each.size > 1 for each in batch) or not any(each.has_checks for each in batch):
            return None
        return next(self._plan.steps(batch[:1])).action

    def _guards_of(self, group: StatementGroup) -> list[str]:
        return [each.check for each in self._plan.steps([group]) if each.action is Action.GUARD]

    def _run_batch(self, groups: list[StatementGroup]) -> None:
        """Commit statement groups with retries, leaving blocked groups for a later pass."""
        attempt, awaited = 1, None
        while groups:
            sizes = accumulate(each.size for each in groups)
            offered = groups[: max(1, sum(size <= self._most_rows for size in sizes))]
            started, finished = time.monotonic(), self._finished
            try:
                failures = self._try_transaction(offered, awaited)
            except LockedError as e:
                groups, awaited = self._after_lock(groups, e, time.monotonic() - started)
                continue
            except StatementRejectedError as e:
                if attempt == _ATTEMPTS if e.code in _TRANSIENT else _stops_all_rows(e):
                    raise
                if len(offered) > 1 and not (self._stays_whole and e.code in _TRANSIENT):
                    self._most_rows = sum(each.size for each in offered) // 2
                    continue
                if e.code in _TRANSIENT:
                    attempt += 1
                    continue
                failures = {}
                self._leave_alone(groups[0], _describe(e))
            done = self._finished - finished
            if done and awaited is None:
                has_guards = offered[0].has_checks and self._guards_of(offered[0])
                careful = _MOST_CAREFUL_ROWS if has_guards else self._careful_rows
                most = careful if self._is_careful else _MOST_ROWS
                self._most_rows = min(2 * self._most_rows, most)
            attempt, awaited = 1, None
            groups = [each for each in groups[done:] if each not in failures]
            for group, failure in failures.items():
                self._examine(group, failure)

    def _after_lock(
        self, groups: Sequence[StatementGroup], error: LockedError, seconds: float
    ) -> tuple[list[StatementGroup], Step | None]:
        """Decide how to retry after a transaction has failed on another client's lock.

        Return the statement groups to retry, and the step whose lock to wait for first, if any.
        Groups that need a long-held lock are postponed.
        """
        lock, pages = lock_of(error.step), self._plan.pages(groups)
        blocked = {group: None for page in pages for group, step in page if lock_of(step) == lock}
        others = [each for each in groups if each not in blocked]
        if lock in self._lasting_locks:
            return others, None
        self._give_way(error, seconds)
        if error.is_lasting:
            self._lasting_locks.add(lock)
            return others, None
        return (list(groups) if self._stays_whole else [*blocked, *others]), error.step

    def _give_way(self, error: LockedError, seconds: float) -> None:
        """Back off after a lock conflict. Raise `error` if conflicts have cost too much time."""
        self._setbacks += 1
        self._stays_whole &= self._setbacks < _ATTEMPTS and not error.is_lasting
        if not self._stays_whole:
            self._slow_down()
        self._lost_seconds += max(seconds + _pause(seconds), _LEAST_LOSS_SECONDS)
        if self._lost_seconds > _PATIENCE_SECONDS and self._setbacks >= _ATTEMPTS:
            raise error

    def _slow_down(self) -> None:
        self._most_rows = min(self._most_rows, _ROWS_AFTER_LOCK)
        self._careful_until = time.monotonic() + _CAREFUL_SECONDS

    @property
    def _is_careful(self) -> bool:
        return self._plan.is_busy or time.monotonic() < self._careful_until

    def _try_transaction(
        self, groups: Sequence[StatementGroup] | None, awaited: Step | None, *, merges: bool = True
    ) -> dict[StatementGroup, _Failure]:
        """Run statement groups in one transaction, or the entire plan if `groups` is None.

        Wait for the lock of the step `awaited` first.

        If any groups fail, commit nothing, and return the failure of each. A commit would leave
        Lock records on unchanged rows, which a later undo could mistake for writes.
        """
        rows, pages = 0, partial(self._pages, groups)
        if len(groups or ()) > 1:  # several groups are small, so they are decoded only once
            pages = partial(iter, list(pages()))
        with self._sql.transaction() as transaction:
            locks = UndoLocks(transaction, self._plan.database)
            if awaited is not None:
                locks.wait_for(awaited)
            for page in pages():
                locks.add([step for _, step in page])
                rows += sum(bool(step.outcome) for _, step in page)
            if self._setbacks > 2 and len(groups or ()) <= 1:
                # A large group would otherwise lose its work again and again at the very end.
                locks.check_guards()
            if not merges:
                for page in pages():
                    if failures := _run_page(transaction, page):
                        return failures
            if not merges or all(_run_merged(transaction, page) for page in pages()):
                transaction.run(MARK)
                if not locks.check_guards():
                    steps = (each for page in pages() for each in page)
                    failed = ((group, step) for group, step in steps if locks.has_failed(step))
                    return {group: _Failure(step, is_inexact=True) for group, step in failed}
                transaction.commit()
        if not transaction.is_committed:
            return self._try_transaction(groups, awaited, merges=False)
        for batch in [groups] if groups else self._plan.batches():
            self._finish(batch, 0)
        self._advance(rows)
        if locks.has_met_lock:
            self._slow_down()
        if groups and locks.guards and self._is_careful:  # the next one can need the same parents
            _pause(locks.seconds)
        return {}

    def _pages(
        self, groups: Sequence[StatementGroup] | None
    ) -> Iterator[list[tuple[StatementGroup, Step]]]:
        return self._plan.pages(groups or self._plan.groups())

    def _examine(self, group: StatementGroup, failure: _Failure) -> None:
        """Read the row of a failed statement, and record it as a conflict or as already reverted.

        Record nothing if the statement will be retried in the next pass.
        """
        step, error = failure.step, failure.error
        columns = "".join(f", BINARY {quoted(each.column)}" for each in step.values)
        query = f"SELECT {step.reverted or 'FALSE'}{columns} FROM {step.source} WHERE {step.row}"
        try:
            with self._sql.transaction() as transaction, running(transaction, step):
                found = transaction.rows(query)
        except StatementRejectedError as e:
            if _stops_all_rows(e):
                raise
            self._leave_alone(group, _describe(error or e))
            return
        is_reverted = found[0][0] if found else step.outcome == "delete"
        if is_reverted and group.size == 1 and step.action is Action.DELETE:
            counts = self._plan.counts[step.table]
            counts.subtract([step.outcome])
            counts["already_reverted"] += 1
            self._plan.accounts.subtract(step.accounts)
            self._finish([group], 1)
            return
        if step.guard:
            reason = PARENT_GONE if step.guard.needs_parent else HAS_CHILDREN
        elif failure.is_inexact:
            reason = _OTHER_VALUES
        elif found and step.action is Action.INSERT and group.size == 1:
            reason = _SET_BACK if is_reverted else INSERTED_AGAIN
        elif error is not None:
            if error.code == _DUPLICATE and not self._is_last_pass:
                return
            reason = _describe(error)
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

    def _leave_alone(
        self, group: StatementGroup, reason: str, cause: Conflict | None = None
    ) -> None:
        """Skip a statement group, and record each of its rows as a conflict with `reason`.

        `cause` is the more specific conflict for the row whose statement failed.
        """
        rows = 0
        for step in self._plan.steps([group]):
            if step.action is Action.GUARD:
                continue
            conflict = Conflict(step.table, step.row, reason, step.values)
            self._plan.accounts.subtract(step.accounts)
            if step.outcome:
                rows += 1
                self._plan.counts[step.table].subtract(
                    filter(None, (step.outcome, step.counted_as))
                )
            if cause and (step.table, step.row) == (cause.table, cause.row):
                conflict = cause
            self._plan.add_conflict(conflict, is_counted=bool(step.outcome))
        self._finish([group], rows)

    def _finish(self, groups: Sequence[StatementGroup], rows: int) -> None:
        self._plan.remove(groups)
        self._finished += len(groups)
        self._setbacks, self._lost_seconds = 0, 0.0
        self._advance(rows)


def _stops_all_rows(error: StatementRejectedError) -> bool:
    """Return whether an error ends the undo. Any other, known or not, concerns only its rows."""
    if error.code == _UNKNOWN_ERROR:
        return bool(_FAILED_REQUEST.search(str(error)))
    return error.is_about_cluster or error.code in _SESSION_STATES


def _describe(error: StatementRejectedError) -> str:
    reasons = {
        _DUPLICATE: "a unique value is in use",
        **dict.fromkeys(_TOO_LARGE, _LARGE_GROUP),
        **dict.fromkeys(_INCONSISTENT, _WRONG_ENTRIES),
    }
    return f"{reasons.get(error.code, 'invalid value')} ({error})"


def _pause(seconds: float) -> float:
    """Sleep for `seconds`, up to a limit, so other clients get the locks. Return the time slept."""
    seconds = min(seconds, _MOST_PAUSE_SECONDS)
    time.sleep(seconds)
    return seconds


def _run_merged(transaction: SqlTransaction, page: Iterable[tuple[StatementGroup, Step]]) -> bool:
    """Run a page as multi-row statements. Return False if any fails, without finding out why."""
    attempts = (step.first_attempt for _, step in page if step.action is not Action.GUARD)
    for steps in similar_steps(attempts):
        try:
            with running(transaction, steps[0]):
                if transaction.run(merged(steps)) != len(steps):
                    return False
                if steps[0].check and len(transaction.rows(merged_check(steps))) != len(steps):
                    return False
        except LockedError:
            raise
        except StatementRejectedError:
            return False
    return True


def _run_page(
    transaction: SqlTransaction, page: Iterable[tuple[StatementGroup, Step]]
) -> dict[StatementGroup, _Failure]:
    failures: dict[StatementGroup, _Failure] = {}
    for group, step in page:
        is_due = step.action is not Action.GUARD and group not in failures
        if is_due and (failure := _run(transaction, step)):
            failures[group] = failure
    return failures


def _run(transaction: SqlTransaction, step: Step) -> _Failure | None:
    """Run a step, and repeat it in its lenient mode if strict mode rejects the row."""
    failure = _attempt(transaction, step.first_attempt)
    if not (failure and failure.error and failure.error.code != _DUPLICATE and step.may_be_strict):
        return failure and replace(failure, step=step)
    failure = _attempt(transaction, step)
    if failure and failure.error and failure.error.code == _NULL and step.action is Action.INSERT:
        # In every mode, an INSERT of a single row needs IGNORE if a NOT NULL column computes NULL.
        head, *rest = step.parts
        ignoring = replace(step, parts=[head.replace("INSERT", "INSERT IGNORE", 1), *rest])
        return _attempt(transaction, ignoring) and failure
    return failure


def _attempt(transaction: SqlTransaction, step: Step) -> _Failure | None:
    try:
        with running(transaction, step):
            if step.statement and not transaction.run(step.statement):
                return _Failure(step)
            if not all(map(transaction.rows, filter(None, (step.check, step.lenient_check)))):
                return _Failure(step, is_inexact=True)
            return None
    except StatementRejectedError as e:
        if e.code in _TRANSIENT | _TOO_LARGE | _INCONSISTENT or _stops_all_rows(e):
            raise
        return _Failure(step, e)


def _literal(value: bytes | None) -> str:
    return NULL if value is None else bytes_literal(value)
