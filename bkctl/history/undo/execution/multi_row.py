"""Merges statements that differ only in their rows and values into one multi-row statement.

    UPDATE t SET n = 5 WHERE id = 1 AND n <=> 0
    UPDATE t SET n = 7 WHERE id = 2 AND n <=> 0
    UPDATE t SET n = CASE id WHEN 1 THEN 5 WHEN 2 THEN 7 END WHERE id IN (1, 2) AND n <=> 0

The merged statement checks the same values, so it must change as many rows as it has statements.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

from bkctl.history.undo.steps import Action, Step

_INTEGER_KEY = re.compile(r"(`[^`]+`|_tidb_rowid) = (-?\d+)")


def similar_steps(steps: Iterable[Step]) -> list[list[Step]]:
    """Divide statements into the sets that can be merged: deletes, then updates, then inserts."""
    found = defaultdict(list)
    for step in steps:
        found[step.action, step.prelude, bool(step.check), tuple(step.parts[::2])].append(step)
    return sorted(found.values(), key=lambda each: each[0].action)


def merged(steps: Sequence[Step]) -> str:
    """Return one statement with the effect of `steps`, which is one set of `similar_steps`."""
    rows, text = [each.row for each in steps], list[str]()
    for parts in zip(*(each.parts for each in steps), strict=True):
        if len(text) % 2 == 0 or (len(set(parts)) == 1 and steps[0].action is not Action.INSERT):
            text.append(parts[0])
        elif steps[0].action is Action.INSERT:
            text.append(", ".join(parts))
        else:
            text.append(any_of(rows) if list(parts) == rows else by_row(rows, parts))
    return "".join(text)


def merged_check(steps: Sequence[Step]) -> str:
    """Return the query that finds one row for each of the similar `steps` whose check passes."""
    head = f"SELECT 1 FROM {steps[0].source} WHERE "
    return head + " OR ".join(each.check.removeprefix(head) for each in steps)


def any_of(rows: Sequence[str]) -> str:
    """Return the SQL condition that selects the rows of all the conditions `rows`."""
    column, keys = _integer_keys(rows)
    return f"{column} IN ({', '.join(keys)})" if column else f"({' OR '.join(rows)})"


def by_row(rows: Sequence[str], values: Iterable[object]) -> str:
    """Return the SQL expression that has the nth of `values` in the row of the nth condition."""
    column, keys = _integer_keys(rows)
    cases = (f"WHEN {key} THEN {value}" for key, value in zip(keys, values, strict=True))
    return f"CASE {column} {' '.join(cases)} END"


def _integer_keys(rows: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the column and values if all conditions select by one integer, or else "", `rows`."""
    found = [match for row in rows if (match := _INTEGER_KEY.fullmatch(row))]
    if len(found) < len(rows) or len({each[1] for each in found}) > 1:
        return "", rows
    return found[0][1], [each[2] for each in found]
