"""Decides what becomes of one row when a change is reverted and later writes are kept.

    the change   nobody wrote the row since   somebody did
    insert       delete the row               conflict
    delete       insert the row again         conflict
    update       reset the changed columns    reset those that nobody wrote; the others conflict

A value that is already as it was before the change is never a conflict, so a second run finds
nothing to do.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from itertools import pairwise

from msgspec import Struct

Row = tuple[str, ...]
"""A row's values as SQL literals, which are equal only if the values are."""

WRITTEN_AGAIN = "the column was written again"
MAYBE_WRITTEN = "the row was locked or written with the same values"
ROW_CHANGED = "the row was changed"
ROW_DELETED = "the row was deleted"
INSERTED_AGAIN = "the key was inserted again"


class Decision(Struct, frozen=True):
    """The row as it should be, or None for no row; and why the columns `conflicting` conflict."""

    wanted: Row | None
    reason: str = ""
    conflicting: Sequence[int] = ()


def decide(
    before: Row | None,
    after: Row | None,
    later: Sequence[Row | None],
    automatic: Set[int],
    *,
    overwrites: bool,
) -> Decision:
    """Decide how to revert the change of a row from `before` to `after`.

    `later` has the row after each later write. A transaction that only locked the row repeats the
    previous image, because an UPDATE that sets the same values leaves nothing else. `automatic` are
    the columns with ON UPDATE CURRENT_TIMESTAMP, which keep a later value without a conflict. With
    `overwrites`, conflicting values are reset too.
    """
    current = later[-1] if later else after
    if before is not None and after is not None:
        return _decide_update(before, after, later, automatic, overwrites)
    is_still_absent = after is None and all(row is None for row in later)
    if not later or is_still_absent or current == before:
        return Decision(before)
    if after is None:
        reason = INSERTED_AGAIN
    else:
        reason = MAYBE_WRITTEN if all(row == after for row in later) else ROW_CHANGED
    return Decision(before if overwrites else current, reason, range(len(before or after or ())))


def _decide_update(
    before: Row, after: Row, later: Sequence[Row | None], automatic: Set[int], overwrites: bool
) -> Decision:
    changed = [n for n, (old, new) in enumerate(zip(before, after, strict=True)) if old != new]
    current = later[-1] if later else after
    if current is None:
        return Decision(before if overwrites else None, ROW_DELETED, changed)
    reason, written = _written_since(after, later)
    pending = [n for n in changed if current[n] != before[n]]
    conflicting = [n for n in pending if n in written and n not in automatic]
    reset = {n for n in pending if n not in written or (overwrites and n in conflicting)}
    wanted = tuple(before[n] if n in reset else value for n, value in enumerate(current))
    return Decision(wanted, reason if conflicting else "", conflicting)


def _written_since(after: Row, later: Sequence[Row | None]) -> tuple[str, Set[int]]:
    """Return the columns that later transactions may have written, and the reason."""
    every = set(range(len(after)))
    rows = [row for row in later if row is not None]
    if len(rows) < len(later):
        return INSERTED_AGAIN, every
    written: set[int] = set()
    for old, new in pairwise([after, *rows]):
        if old == new:
            return MAYBE_WRITTEN, every
        written.update(n for n in every if old[n] != new[n])
    return WRITTEN_AGAIN, written
