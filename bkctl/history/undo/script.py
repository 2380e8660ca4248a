"""Writes a plan as SQL that is safe to run, also by a client that continues after an error.

TiDB has no conditional statements. The script therefore counts in user variables the statements
that changed no row, and prepares COMMIT or ROLLBACK from that count. Its last statement fails if
anything was skipped, so that the client's exit code is 0 only for an exact result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

from bkctl.codec.controls import CONTROL, escape_controls
from bkctl.history.undo.marks import MARK
from bkctl.history.undo.steps import RESET_SETTINGS, SESSION_SETTINGS, Step, UndoPlan

# After some errors, ROW_COUNT() is 1.
_COUNT = "SET @skipped = @skipped + (ROW_COUNT() != 1 OR @@error_count > 0)"
_COUNT_ERROR = "SET @skipped = @skipped + (@@error_count > 0)"
_REPORT = (
    "SET SESSION sql_mode = IF(@skipped = 0, @@sql_mode, "
    "'some rows were not reverted; run bkctl undo again to list them')"
)


def script(plan: UndoPlan, *, is_atomic: bool) -> Iterator[str]:
    """Yield the statements of a plan's script. With `is_atomic`, it is a single transaction."""
    reloads = dict.fromkeys(plan.reloads.values())
    if next(plan.groups(), None) is None:
        yield from reloads
        return
    yield from SESSION_SETTINGS
    # After a deadlock has ended a transaction, its other statements must not commit themselves.
    yield "SET autocommit = 0, @skipped = 0"
    if is_atomic:
        yield from _transaction(plan.steps(), is_atomic=True)
    else:
        for batch in plan.batches():
            # Only a single statement without a check never has to be rolled back.
            for is_plain, groups in groupby(
                batch, lambda one: one.size == 1 and not one.has_checks
            ):
                for part in [list(groups)] if is_plain else ([each] for each in groups):
                    yield from _transaction(plan.steps(part), is_atomic=not is_plain)
    yield "SET autocommit = 1"
    for statement in reloads:
        yield statement
        yield _COUNT_ERROR
    yield _REPORT


def _transaction(steps: Iterable[Step], *, is_atomic: bool) -> Iterator[str]:
    yield "BEGIN PESSIMISTIC"
    if is_atomic:
        yield "SET @skipped_before = @skipped"
    for step in steps:
        if step.settings:
            yield step.prelude
        if step.statement:
            yield from _lines(step.statement, _COUNT)
        if step.check:
            yield from _lines(
                f"SET @skipped = @skipped + (NOT EXISTS ({step.check}))", _COUNT_ERROR
            )
        if step.settings:
            yield RESET_SETTINGS
    yield MARK
    if is_atomic:
        yield "SET @end = IF(@skipped = @skipped_before, 'COMMIT', 'ROLLBACK')"
        yield "PREPARE bkctl_end FROM @end"
    yield "EXECUTE bkctl_end" if is_atomic else "COMMIT"
    yield _COUNT_ERROR


def _lines(statement: str, count: str) -> tuple[str, ...]:
    """Return the script lines for `statement`, followed by the SQL `count`, which counts failures.

    SQL has no escapes in names, so a statement with a control character is written in hexadecimal.
    """
    if statement.isprintable() or not CONTROL.search(statement):
        return statement, count
    return (
        f"-- {escape_controls(statement)}",
        f"SET @statement = _utf8mb4 x'{statement.encode().hex()}'",
        "PREPARE bkctl_step FROM @statement",
        "EXECUTE bkctl_step",
        count,
        "DEALLOCATE PREPARE bkctl_step",
    )
