"""Print the plan or the result of an undo: its SQL, its conflicts and its row counts."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby, islice

import msgspec

from bkctl.history.undo.execution.script import script
from bkctl.history.undo.steps import Conflict, UndoPlan
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import OutputRows, Page, print_json_lists
from bkctl.ui.terminal.printable import printable
from bkctl.user_data import private, unmarked

_OUTCOMES = ("delete", "update", "insert", "already_reverted", "conflicts", "overwritten")
_PLANNED = (
    "to delete",
    "to update",
    "to insert",
    "already reverted",
    "in conflict",
    "to overwrite",
)
_APPLIED = ("deleted", "updated", "inserted", "already reverted", "in conflict", "overwritten")
_STATEMENT = ("table", "sql", "settings")
_MAX_VALUE = 200
_MOST_ACCOUNTS = 50
_DONE = {"create": "created", "drop": "dropped", "reset": "reset"}


def summary_lines(plan: UndoPlan, *, is_applied: bool) -> Iterator[str]:
    """Yield a line per table with the numbers of changed rows, and name the changed accounts."""
    for table, counts in plan.counts.items():
        listed = [
            f"{format_count(counts[outcome], 'row')} {label}"
            for outcome, label in zip(_OUTCOMES, _APPLIED if is_applied else _PLANNED, strict=True)
            if counts[outcome]
        ]
        yield f"{private(table)}: {', '.join(listed) or 'no row is reverted'}"
    for action, accounts in groupby(plan.accounts, lambda each: each[1]):
        names = (account for account, _ in accounts)
        shown = private(printable(", ".join(islice(names, _MOST_ACCOUNTS))))
        more = sum(1 for _ in names)
        label = _DONE[action] if is_applied else f"to {action}"
        yield f"accounts {label}: {shown}" + f" and {more:,} more (see --json)" * bool(more)


def print_script(
    plan: UndoPlan, title: str, *, is_atomic: bool, is_uncertain: bool = False
) -> None:
    """Print an undo's statements as a UTF-8 SQL script, preceded by its conflicts as comments.

    With `is_uncertain`, the statements are commented out, so that they are not run by accident.
    """
    sys.stdout.flush()

    write = sys.stdout.buffer.write

    def comment(text: str) -> None:
        write(f"-- {printable(unmarked(text))}\n".encode())

    for line in chain(title.splitlines(), summary_lines(plan, is_applied=False)):
        comment(line)
    for table, reason in plan.left_out.items():
        comment(f"{table} is left out: {reason}")
    for table, damage in plan.remaining:
        comment(f"damage remains in {table}: {damage}")
    for line in chain(map(str, plan.omissions.notices()), _row_lines(plan)):
        comment(line)
    prefix = "-- uncertain: " if is_uncertain else ""
    for statement in script(plan, is_atomic=is_atomic):
        write(f"{prefix}{statement};\n".encode())


def print_result(page: Page, plan: UndoPlan) -> None:
    """Print the conflicts and row counts of an undo that has been applied."""
    for line in _row_lines(plan):
        page.line(line)
    for line in summary_lines(plan, is_applied=True):
        page.line(page.bold(line))


def print_undo_json(
    plan: UndoPlan,
    gc_holds: Sequence[tuple[str, str]] = (),
    fields: Mapping[str, object] | None = None,
    *,
    is_uncertain: bool = False,
) -> None:
    """Print an undo's row counts, conflicts and pending SQL statements as a JSON document.

    `gc_holds` has (service name, expiry) for each service GC safe point. With `is_uncertain`, the
    statements are listed under `uncertain_statements` instead of `statements`.
    """
    tables = [(name, *(counts[each] for each in _OUTCOMES)) for name, counts in plan.counts.items()]
    conflicts = (
        (each.table, each.row, each.reason, each.is_overwritten, msgspec.to_builtins(each.values))
        for each in plan.conflicts()
    )
    statements = chain(
        ((each.table, each.statement, each.prelude) for each in plan.steps() if each.statement),
        ((table, reload, "") for table, reload in plan.reloads.items()),
    )
    later_writes = ((each.table, each.row, each.columns) for each in plan.later_writes())
    assumptions = ((each.table, each.row, each.text) for each in plan.assumptions())
    print_json_lists(
        [
            ("tables", _rows(("table", *_OUTCOMES), tables)),
            ("accounts", _rows(("account", "action"), plan.accounts)),
            ("left_out", _rows(("table", "reason"), plan.left_out.items())),
            ("remaining_damage", _rows(("table", "reason"), plan.remaining)),
            (
                "conflicts",
                _rows(("table", "row", "reason", "overwritten", "values"), conflicts),
            ),
            ("later_writes", _rows(("table", "row", "columns"), later_writes)),
            ("assumptions", _rows(("table", "row", "assumption"), assumptions)),
            ("statements", _rows(_STATEMENT, () if is_uncertain else statements)),
            ("uncertain_statements", _rows(_STATEMENT, statements if is_uncertain else ())),
            ("gc_holds", _rows(("service", "until"), gc_holds)),
        ],
        {**(fields or {}), **plan.omissions.fields()},
    )


def _rows(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> OutputRows:
    return OutputRows(columns, rows, data=("table", "row", "values", "columns", "sql", "account"))


def _row_lines(plan: UndoPlan) -> Iterator[str]:
    for conflict in plan.conflicts():
        yield from _conflict_lines(conflict)
    for each in plan.later_writes():
        kept = ", ".join(each.columns)
        yield printable(f"later write in {each.table} where {each.row}: kept {kept}")
    general: dict[str, list[str]] = {}
    for one in plan.assumptions():
        if one.row:
            yield f"assumed in {one.table} where {printable(one.row)}: {one.text}"
        else:
            general.setdefault(one.text, []).append(one.table)
    for text, tables in general.items():
        yield f"assumed in {', '.join(tables)}: {text}"


def _conflict_lines(conflict: Conflict) -> Iterator[str]:
    kind = "overwritten conflict" if conflict.is_overwritten else "conflict"
    yield f"{kind} in {conflict.table} where {printable(conflict.row)}: {conflict.reason}"
    for each in conflict.values:
        before, after, current = map(_value, (each.before, each.after, each.current))
        yield printable(f"  {each.column}: before {before}, after {after}, now {current}")


def _value(literal: str | None) -> str:
    if literal is None:
        return "(no row)"
    return literal if len(literal) <= _MAX_VALUE else f"{literal[:_MAX_VALUE]}…"
