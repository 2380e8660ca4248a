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


class LaterWrites(Struct, gc=False):
    """What the transactions after a change did to its row, in a size that does not grow with them.

    - `current`: the row after the last write, or at first after the change.
    - `had_row`, `lacked_row`: whether any write left a row, and whether any left none.
    - `had_repeat`: whether a write left the row's values as they were.
    - `written`: the columns that a write changed.
    """

    current: Row | None
    had_row: bool = False
    lacked_row: bool = False
    had_repeat: bool = False
    written: frozenset[int] = frozenset()

    def add(self, row: Row | None) -> None:
        """Record the row after the next write.

        A transaction that only locked the row repeats the previous image, because an UPDATE that
        sets the same values leaves nothing else.
        """
        old, self.current = self.current, row
        if row is None:
            self.lacked_row = True
            return
        self.had_row = True
        if row == old:
            self.had_repeat = True
        elif old is not None:
            self.written = self.written.union(_differing(old, row))


def decide(
    before: Row | None,
    after: Row | None,
    later: LaterWrites,
    automatic: Set[int],
    *,
    overwrites: bool,
) -> Decision:
    """Decide how to revert the change of a row from `before` to `after`.

    `automatic` are the columns with ON UPDATE CURRENT_TIMESTAMP, which keep a later value without a
    conflict. With `overwrites`, conflicting values are reset too.
    """
    current = later.current
    if before is not None and after is not None:
        return _decide_update(before, after, later, automatic, overwrites)
    is_untouched = not later.had_row and (after is None or not later.lacked_row)
    if is_untouched or current == before:
        return Decision(before)
    if after is None:
        reason = INSERTED_AGAIN
    else:
        reason = ROW_CHANGED if later.lacked_row or later.written else MAYBE_WRITTEN
    return Decision(before if overwrites else current, reason, range(len(before or after or ())))


def _decide_update(
    before: Row, after: Row, later: LaterWrites, automatic: Set[int], overwrites: bool
) -> Decision:
    changed, current = _differing(before, after), later.current
    if current is None:
        return Decision(before if overwrites else None, ROW_DELETED, changed)
    reason, written = WRITTEN_AGAIN, later.written
    if later.lacked_row or later.had_repeat:
        reason = INSERTED_AGAIN if later.lacked_row else MAYBE_WRITTEN
        written = frozenset(range(len(after)))
    pending = [n for n in changed if current[n] != before[n]]
    conflicting = [n for n in pending if n in written and n not in automatic]
    reset = {n for n in pending if n not in written or (overwrites and n in conflicting)}
    wanted = tuple(before[n] if n in reset else value for n, value in enumerate(current))
    return Decision(wanted, reason if conflicting else "", conflicting)


def _differing(one: Row, other: Row) -> list[int]:
    return [n for n, (old, new) in enumerate(zip(one, other, strict=True)) if old != new]
