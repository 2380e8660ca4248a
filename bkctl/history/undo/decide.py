"""Decides what becomes of one row when the selected writes are reverted and later ones are kept.

    the selected write     nobody wrote the row since   somebody did
    inserted the row       delete the row               conflict
    deleted the row        insert the row again         conflict
    updated or moved it    reset the changed columns    reset those that nobody wrote
    may have moved it      restore the entire row       conflict

The writes to each column form a stack, and so do the writes that replace the entire row. A write of
an earlier undo pops what it has reverted. Any other write is pushed, even if it restores an old
value: `balance - 10` after `balance + 10` is a later write.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence, Set
from enum import IntEnum
from itertools import compress
from operator import itemgetter, ne

from msgspec import Struct

Row = tuple[str, ...]
"""A row's values as SQL literals, which are equal only if the values are, and last its place."""

WRITTEN_AGAIN = "the column was written again"
MAYBE_WRITTEN = "the row was locked or written with the same values"
LOCKED_WHILE_ABSENT = "the missing row was locked, as by a second DELETE"
ROW_CHANGED = "the row was changed"
ROW_DELETED = "the row was deleted"
INSERTED_AGAIN = "the key was inserted again"
MAYBE_MOVED = "the row was written again, and a transaction may have given its key to another row"

_MOST_ENTRIES, _RECENT_ENTRIES = 32, 16


class Author(IntEnum):
    """The origin of a write: a transaction to revert, another transaction, or an earlier undo."""

    SELECTED = 0
    OTHER = 1
    UNDO = 2


class Write(Struct, frozen=True, gc=False, array_like=True):
    """A committed write to a row, with the row's values before and after it.

    `is_uncertain` is set if the transaction may have put a different row under the same key.
    """

    ts: int
    author: int
    before: Row | None
    after: Row | None
    is_uncertain: bool = False
    doubt: str = ""
    changes_dropped_column: bool = False


class RowDecision(Struct, frozen=True, gc=False, array_like=True):
    """The result of undoing one row: its `wanted` values, or None if it should not exist.

    If the row has a conflict, `reason` explains it, and `conflicting` has the column positions.

    - `is_settled`: another client has already deleted the row.
    - `is_uncertain`: the row may be reverted only if no column has changed since the planning.
    - `kept`: the positions of the columns that only later writes changed, which keep their values.
    """

    wanted: Row | None
    reason: str = ""
    conflicting: Sequence[int] = ()
    is_settled: bool = False
    is_uncertain: bool = False
    kept: Sequence[int] = ()


class _StackEntry(Struct, frozen=True, gc=False):
    """One entry in the chronological list of writes to a row or column.

    `is_selected` means that the write is to be reverted. `previous` is the row before the write, or
    () if the entry stands for several writes that were merged to save memory.
    """

    ts: int
    is_selected: bool
    previous: Row | None
    is_uncertain: bool = False
    is_delete: bool = False


class RowHistory:
    """Tracks the writes to one row in bounded memory, and decides how to revert the row.

    `before` is the row before the first write to revert, and `after` the row after the last such
    write. `since` is the commit time of the first write to revert, or 0 if there is none.
    `assumptions` has the interpretations of later writes that the stored data does not prove.
    """

    def __init__(self, automatic: Set[int]) -> None:
        """Start an empty history.

        `automatic` has the positions of the columns that TiDB sets itself, such as ON UPDATE
        columns. They keep later values without a conflict.
        """
        self.before: Row | None = None
        self.after: Row | None = None
        self.current: Row | None = None
        self.since = 0
        self.assumptions: set[str] = set()
        self._automatic = automatic
        self._columns: dict[int, list[_StackEntry]] = defaultdict(list)
        self._whole: list[_StackEntry] = []
        # Updates that changed only ON UPDATE columns have set others to the values that they had.
        self._touches: list[_StackEntry] = []
        self._locked_at = 0
        self._doubt = ""
        self._reversal: Write | None = None

    def add(self, write: Write) -> None:
        """Record a write to the row. Writes must be added in commit order."""
        # If an undo is itself undone, the selected writes are back.
        is_selected = write.author == Author.SELECTED or self._repeats_selected(write)
        if is_selected:
            self._reversal = None
            if not self.since:
                self.since, self.before = write.ts, write.before
            self.after, self._doubt = write.after, self._doubt or write.doubt
        elif self.since and write.author == Author.OTHER:
            self._drop_void()
        if self.since and write.author == Author.UNDO and not is_selected:
            selected = self._count_selected()
            self._take_back(write)
            if self._count_selected() < selected:
                self._reversal = write
        elif self.since:
            self._push(write, is_selected=is_selected)
        self.current = write.after

    def add_lock(self, ts: int) -> None:
        """Record a lock on the row at `ts`, which may be an UPDATE that changed no value."""
        self._locked_at = ts

    def decide(self, *, overwrites: bool, ignores_locks: bool = False) -> RowDecision:
        """Decide how to revert the row. With `overwrites`, conflicting values are reset too."""
        self._drop_void()
        if ignores_locks:
            self._locked_at = 0
        current = self.current
        if self._doubt:
            return RowDecision(current, self._doubt, self._everything())
        if first := next((each for each in self._whole if each.is_selected), None):
            return self._decide_replaced(first, overwrites)
        return self._decide_columns(current, 1 << 64, overwrites)

    @property
    def can_overwrite(self) -> bool:
        """Whether a conflict can be overwritten: the row's old values and current key are known."""
        return not self._doubt and not any(
            each.is_uncertain and not each.is_selected for each in self._whole
        )

    def _count_selected(self) -> int:
        stacks = self._whole, *self._columns.values()
        return sum(each.is_selected for stack in stacks for each in stack)

    def _repeats_selected(self, write: Write) -> bool:
        """Return whether `write` undoes an earlier undo, and so repeats the change to revert."""
        if write.author != Author.UNDO or (reversal := self._reversal) is None:
            return False
        old, new = write.before, write.after
        if not (old and new and reversal.before and reversal.after):
            return (old is None, new is None) == (reversal.after is None, reversal.before is None)
        reset = (n for n in differing(reversal.before, reversal.after) if n not in self._automatic)
        return any(old[n] != new[n] == reversal.before[n] for n in reset)

    def _everything(self) -> list[int]:
        return list(range(len(self.before or self.after or self.current or ())))

    def _push(self, write: Write, *, is_selected: bool) -> None:
        old, new = write.before, write.after
        entry = _StackEntry(write.ts, is_selected, old, write.is_uncertain, new is None)
        if old is None or new is None or write.is_uncertain:
            if old or new:
                _append(self._whole, entry)
            return
        changed = differing(old, new)
        for n in changed:
            _append(self._columns[n], entry)
        if is_selected or write.changes_dropped_column:
            return
        if not changed:
            self._locked_at = write.ts
        elif all(n in self._automatic for n in changed):
            _append(self._touches, entry)

    def _take_back(self, write: Write) -> None:
        """Forget the recorded writes that an earlier undo has already reverted with `write`."""
        old, new = write.before, write.after
        replaced_at = self._whole[-1].ts if self._whole else 0
        if old and new and old != new and self._can_reset(old, new, replaced_at, write.ts):
            self._take_back_columns(write, old, new, replaced_at)
            return
        for entry in reversed(self._whole):
            start = entry.previous
            if start == new or (start and new and self._can_reset(start, new, 0, entry.ts)):
                self._rewind(entry.ts)
                if start and new:
                    self._take_back_columns(write, start, new, 0)
                return
        if old and new and not write.is_uncertain:
            self._take_back_columns(write, old, new, replaced_at)
        else:
            self._push(write, is_selected=False)

    def _can_reset(self, old: Row, new: Row, since: int, until: int) -> bool:
        """Return whether reverting updates in (`since`, `until`) can turn row `old` into `new`."""
        columns = (n for n in differing(old, new) if n not in self._automatic)
        entries = (self._entry_with(n, new[n], until) for n in columns)
        return all(each and each.ts > since for each in entries)

    def _take_back_columns(self, write: Write, old: Row, new: Row, replaced_at: int) -> None:
        for n in differing(old, new):
            if entry := self._entry_with(n, new[n], write.ts):
                _pop_from(self._columns[n], entry.ts)
                self._touches = [each for each in self._touches if each.ts != entry.ts]
            if entry is None or entry.ts < replaced_at:
                _append(self._columns[n], _StackEntry(write.ts, False, old))

    def _entry_with(self, n: int, value: str, until: int) -> _StackEntry | None:
        """Return the last write before `until` that overwrote `value` in column `n`, or None."""
        stack = (each for each in reversed(self._columns.get(n, ())) if each.ts < until)
        return next((each for each in stack if each.previous and each.previous[n] == value), None)

    def _rewind(self, ts: int) -> None:
        for stack in (self._whole, self._touches, *self._columns.values()):
            _pop_from(stack, ts)

    def _drop_void(self) -> None:
        """Discard the latest writes to revert if together they leave the values unchanged."""
        current, stacks = self.current, [self._whole, *self._columns.values()]
        if len(run := _selected_run(self._whole)) > 1:
            is_plain = not any(each.is_uncertain for each in run)
            is_alone = not any(_has_other_after(stack, run[0].ts) for stack in stacks)
            if is_plain and is_alone and run[0].previous == current:
                self._rewind(run[0].ts)
        replaced_at = self._whole[-1].ts if self._whole else 0
        for n, stack in self._columns.items():
            run = _selected_run(stack)
            old = run[0].previous if len(run) > 1 and run[0].ts > replaced_at else None
            if current and old and old[n] == current[n]:
                _pop_from(stack, run[0].ts)

    def _decide_replaced(self, first: _StackEntry, overwrites: bool) -> RowDecision:
        """Decide how to revert a row that the write `first` inserted, deleted or maybe replaced."""
        current, reverted = self.current, self._decide_columns(first.previous, first.ts, overwrites)
        is_uncertain = any(each.is_uncertain for each in self._whole if each.ts >= first.ts)
        stacks = (self._whole, *self._columns.values())
        is_written = any(_has_other_after(stack, first.ts) for stack in stacks)
        if not is_written and (self._locked_at < first.ts or not (current or reverted.wanted)):
            return RowDecision(
                reverted.wanted, reverted.reason, reverted.conflicting, is_uncertain=is_uncertain
            )
        if not is_written:
            reason = MAYBE_WRITTEN if current else LOCKED_WHILE_ABSENT
        elif is_uncertain:
            reason = MAYBE_MOVED
        elif current is None and reverted.wanted is None and not reverted.reason:
            return RowDecision(current, is_settled=True)
        else:
            reason = INSERTED_AGAIN if first.is_delete else ROW_CHANGED
        return RowDecision(reverted.wanted if overwrites else current, reason, self._everything())

    def _decide_columns(self, row: Row | None, until: int, overwrites: bool) -> RowDecision:
        """Decide column by column how to revert the updates that `row` received before `until`."""
        others = [each for each in self._whole if each.ts < until]
        if row is None:
            firsts = ((n, _first_selected(stack)) for n, stack in sorted(self._columns.items()))
            if not (changed := [n for n, first in firsts if first and first.ts < until]):
                return RowDecision(None)
            reason = MAYBE_MOVED if any(each.is_uncertain for each in others) else ROW_DELETED
            return RowDecision(self.before if overwrites else None, reason, changed)
        replaced_at = others[-1].ts if others else 0
        wanted, reason = list(row), ""
        conflicting: list[int] = []
        kept: list[int] = []
        for n, whole_stack in sorted(self._columns.items()):
            stack = [each for each in whole_stack if each.ts < until]
            first = _first_selected(stack)
            if first is None or not first.previous:
                kept += [n] if stack and n not in self._automatic else []
                continue
            if replaced_at > first.ts:
                is_moved = any(each.is_uncertain and each.ts > first.ts for each in others)
                cause = MAYBE_MOVED if is_moved else INSERTED_AGAIN
            elif _has_other_after(stack, first.ts):
                cause = WRITTEN_AGAIN
            else:
                is_touched = _has_other_after(self._touches, first.ts)
                cause = MAYBE_WRITTEN if is_touched or self._locked_at > first.ts else ""
            if cause and n not in self._automatic:
                reason = cause
                conflicting.append(n)
            if not cause or (overwrites and n not in self._automatic):
                wanted[n] = first.previous[n]
        if reason and _first_selected(self._columns.get(len(row) - 1, ())):
            # A row's key and its place must agree, so a moved row is not reverted in part.
            return RowDecision(self.before if overwrites else row, reason, self._everything())
        return RowDecision(tuple(wanted), reason, conflicting, kept=kept)


def _append(stack: list[_StackEntry], entry: _StackEntry) -> None:
    """Push a write onto a history stack, and compact the stack if it exceeds `_MOST_ENTRIES`.

    Of the older entries, the first write to revert is kept, and later writes are merged into one.
    """
    stack.append(entry)
    if len(stack) <= _MOST_ENTRIES:
        return
    old, summary = stack[:-_RECENT_ENTRIES], list[_StackEntry]()
    if first := _first_selected(old):
        later = [each for each in old if each.ts > first.ts]
        summary.append(first)
        if later:
            is_selected = all(each.is_selected for each in later)
            is_uncertain = any(each.is_uncertain for each in later)
            summary.append(_StackEntry(later[-1].ts, is_selected, (), is_uncertain))
    else:
        summary.append(_StackEntry(old[-1].ts, False, (), any(each.is_uncertain for each in old)))
    stack[:-_RECENT_ENTRIES] = summary


def _pop_from(stack: list[_StackEntry], ts: int) -> None:
    while stack and stack[-1].ts >= ts:
        stack.pop()


def _first_selected(stack: Sequence[_StackEntry]) -> _StackEntry | None:
    return next((each for each in stack if each.is_selected), None)


def _has_other_after(stack: Sequence[_StackEntry], ts: int) -> bool:
    return any(each.ts > ts and not each.is_selected for each in stack)


def _selected_run(stack: Sequence[_StackEntry]) -> Sequence[_StackEntry]:
    """Return the consecutive writes at the top of a history stack that are to be reverted."""
    start = len(stack)
    while start and stack[start - 1].is_selected:
        start -= 1
    return stack[start:]


def differing(one: Row, other: Row) -> list[int]:
    """Return the positions at which two rows have different values."""
    return list(compress(range(len(one)), map(ne, one, other)))


def picker(positions: Sequence[int]) -> Callable[[Row], Row]:
    """Return a function that selects a row's values at `positions`."""
    if len(positions) > 1:
        return itemgetter(*positions)
    return itemgetter(slice(positions[0], positions[0] + 1) if positions else slice(0))
