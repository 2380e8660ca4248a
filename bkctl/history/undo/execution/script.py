"""Writes a plan as SQL that is safe to run, also by a client that continues after an error.

TiDB has no conditional statements. The script therefore counts in user variables the statements
that changed no row, and prepares COMMIT or ROLLBACK from that count. Its last statement fails if
anything was skipped, so that the client's exit code is 0 only for an exact result.

A client may stop at the first error, so the script cannot try strict mode first. It writes in the
lenient mode, in which a row that strict mode would reject causes a warning. It compares only those
rows with the wanted values, and rolls the transaction back if one differs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from operator import attrgetter, itemgetter

from bkctl.codec.text.controls import CONTROL, escape_controls
from bkctl.export.formats.value_literals import bytes_literal
from bkctl.history.undo.execution.marks import MARK
from bkctl.history.undo.execution.reloads import is_per_server
from bkctl.history.undo.steps import (
    RESET_SETTINGS,
    SESSION_SETTINGS,
    StatementGroup,
    Step,
    UndoPlan,
)

_Page = list[tuple[StatementGroup, Step]]

# After some errors, ROW_COUNT() is 1.
_COUNT = "SET @skipped = @skipped + (ROW_COUNT() != 1 OR @@error_count > 0)"
_COUNT_ERROR = "SET @skipped = @skipped + (@@error_count > 0)"
_HAS_WARNED = "@@warning_count > 0 AND @@error_count = 0 AND ROW_COUNT() = 1"
# The rows count as adjusted until the comparison has passed, so that an error in it is safe.
_COMPARE = (
    "SET @adjusted = @adjusted + 1, "
    "@statement = CONCAT('SET @adjusted = @adjusted - (TRUE', @doubts, ')')",
    "PREPARE bkctl_step FROM @statement",
    "EXECUTE bkctl_step",
    "DEALLOCATE PREPARE bkctl_step",
    "SET @doubts = ''",
)
_REPORT = (
    "SET SESSION sql_mode = IF(@skipped = 0, @@sql_mode, "
    "'some rows were not reverted; run bkctl undo again to list them')"
)
_REPORT_SERVERS = (
    "SET SESSION sql_mode = IF((SELECT COUNT(*) FROM information_schema.tidb_servers_info) < 2, "
    "@@sql_mode, 'now run the ADMIN RELOAD statements on the other TiDB servers')"
)


def script(plan: UndoPlan, *, is_atomic: bool) -> Iterator[str]:
    """Yield the statements of a plan's script. With `is_atomic`, it is a single transaction."""
    reloads = dict.fromkeys(plan.reloads.values())
    per_server = list(filter(is_per_server, reloads))
    for statement in per_server:
        yield f"-- afterwards, run this on the other servers too: {statement}"
    if next(plan.groups(), None) is None:
        yield from reloads
    else:
        yield from _statements(plan, reloads, is_atomic=is_atomic)
    if per_server:
        yield _REPORT_SERVERS


def _statements(plan: UndoPlan, reloads: Iterable[str], *, is_atomic: bool) -> Iterator[str]:
    yield from SESSION_SETTINGS
    # After a deadlock has ended a transaction, its other statements must not commit themselves.
    yield "SET autocommit = 0, @skipped = 0"
    if is_atomic:
        yield from _transaction(plan.pages(plan.groups()), is_atomic=True)
    else:
        for batch in [whole] if (whole := plan.single_batch()) else plan.batches():
            # Only a single statement without a check can share its transaction.
            for is_plain, groups in groupby(
                batch, lambda one: one.size == 1 and not one.has_checks
            ):
                for part in [list(groups)] if is_plain else ([each] for each in groups):
                    yield from _transaction(plan.pages(part), is_atomic=not is_plain)
    yield "SET autocommit = 1"
    for statement in reloads:
        yield statement
        yield _COUNT_ERROR
    yield _REPORT


def _transaction(pages: Iterable[_Page], *, is_atomic: bool) -> Iterator[str]:
    yield "BEGIN PESSIMISTIC"
    conditions, compares = [], False
    if is_atomic:
        yield "SET @skipped_before = @skipped"
        conditions.append("@skipped = @skipped_before")
    for page in pages:
        for _, alike in groupby(map(itemgetter(1), page), attrgetter("settings")):
            steps = list(alike)
            prelude, has_doubts = steps[0].prelude, any(map(attrgetter("lenient_check"), steps))
            if has_doubts and not compares:
                yield "SET @adjusted = 0, @doubts = ''"
                compares = True
            if prelude:
                yield prelude
            yield from chain.from_iterable(map(_step_lines, steps))
            if has_doubts:
                yield from _COMPARE
            if prelude:
                yield RESET_SETTINGS
    if compares:
        yield "SET @skipped = @skipped + @adjusted"
        conditions.append("@adjusted = 0")
    yield MARK
    if conditions:
        yield f"SET @end = IF({' AND '.join(conditions)}, 'COMMIT', 'ROLLBACK')"
        yield "PREPARE bkctl_end FROM @end"
    yield "EXECUTE bkctl_end" if conditions else "COMMIT"
    yield _COUNT_ERROR


def _step_lines(step: Step) -> tuple[str, ...]:
    lines: tuple[str, ...] = ()
    if statement := step.statement:
        count = _COUNT
        if step.lenient_check:
            doubt = bytes_literal(f" AND EXISTS ({step.lenient_check})".encode())
            count += f", @doubts = IF({_HAS_WARNED}, CONCAT(@doubts, {doubt}), @doubts)"
        lines = _lines(statement, count)
    if step.check:
        lines += _lines(f"SET @skipped = @skipped + (NOT EXISTS ({step.check}))", _COUNT_ERROR)
    return lines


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
