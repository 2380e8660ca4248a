"""States what `changes` must list and what `undo` must leave. It imports nothing from bkctl.

This model knows a row only by its key, so it applies to the histories that are `is_plain`.

- A time range is reverted as one net change. An inserted row that is gone is no conflict.
- A column conflicts if a later transaction changed it, or if one locked the row, wrote it without
  a change outside ON UPDATE columns, or deleted it. The other changed columns are reverted.
- An ON UPDATE CURRENT_TIMESTAMP column that was written later keeps its value without a conflict.
- An inserted row conflicts with any later write, and a deleted row with any later insert.
- `--overwrite` reverts conflicts too.
- A row is left alone if a value that the undo replaces changes after the history was read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from tests.history.random.generator import Rows, Writes
from tests.history.random.tables import Handle, Row, Table, Value

LATER_WRITE, OVERWRITTEN, RACE = KINDS = "later write", "overwritten", "race"


@dataclass(frozen=True)
class Conflict:
    """A conflicting row before the accident, after it and now, and the columns to be listed."""

    handle: Handle
    kind: str
    images: tuple[Row | None, ...] = ()
    columns: frozenset[int] = frozenset()


@dataclass
class Undo:
    """The rows that an undo writes, and its conflicts."""

    writes: Writes = field(default_factory=dict)
    conflicts: list[Conflict] = field(default_factory=list)


def rows_after(history: Sequence[Writes]) -> Rows:
    """Return the table after some transactions."""
    newest = {handle: row for writes in history for handle, row in writes.items()}
    return {handle: row for handle, row in newest.items() if row is not None}


def changes(history: Sequence[Writes], number: int) -> Iterator[tuple[str, Row | None, Row | None]]:
    """Yield the operation and both images of each row that one transaction changed."""
    rows = rows_after(history[:number])
    for handle, after in history[number].items():
        if (before := rows.get(handle)) != after:
            yield "update" if before and after else "insert" if after else "delete", before, after


def is_plain(table: Table, history: Sequence[Writes], accident: range, race: Writes) -> bool:
    """Return whether the rows of a history can be told apart by key and reverted independently."""
    lost, gained, replaced = set(), set(), Counter()
    for number, writes in enumerate([*history, race][accident.start :], accident.start):
        rows, own_lost, own_gained = rows_after(history[:number]), set(), set()
        for handle, after in writes.items():
            old, new = (set(enumerate(row or ())) for row in (rows.get(handle), after))
            own_lost |= old - new
            own_gained |= new - old
            if old and new and any(table.columns[n].is_key for n, _ in old - new):
                return False
            replaced[handle] += number in accident and not (old and new)
        kinds = {(handle in rows, bool(after)) for handle, after in writes.items()}
        can_move = table.key or table.options
        can_replace = can_move or any(each.is_unique for each in table.columns)
        if (can_move and own_lost & own_gained) or (
            can_replace and {(True, False), (False, True)} <= kinds
        ):
            return False
        for values, own in ((lost, own_lost), (gained, own_gained)):
            values.update(
                (n, table.columns[n].fold(value))
                for n, value in own
                if table.columns[n].is_unique and value is not None
            )
    is_replaced = len(accident) > 1 and any(replaced.values())
    return not lost & gained and not is_replaced


def undo(
    table: Table, history: Sequence[Writes], accident: range, race: Writes, *, overwrite: bool
) -> Undo:
    """Return the expected result of undoing the transactions with the indexes `accident`.

    The writes `race` commit after the undo has read the history.
    """
    old, new = rows_after(history[: accident.start]), rows_after(history[: accident.stop])
    seen, live = rows_after(history), rows_after([*history, race])
    result = Undo()
    for handle in sorted(old.keys() | new.keys()):
        before, after, now = old.get(handle), new.get(handle), seen.get(handle)
        if before == after or before is now is None:
            continue
        later = [writes[handle] for writes in history[accident.stop :] if handle in writes]
        wanted, columns = _revert(table, before, [after, *later], overwrite)
        if columns:
            kind = OVERWRITTEN if overwrite else LATER_WRITE
            result.conflicts.append(Conflict(handle, kind, (before, after, now), columns))
        if wanted != now:
            is_conflict, wanted = _after_race(table, now, live.get(handle), wanted)
            if is_conflict:
                result.conflicts.append(Conflict(handle, RACE))
            elif wanted != live.get(handle):
                result.writes[handle] = wanted
    return result


def _revert(
    table: Table, before: Row | None, versions: list[Row | None], overwrite: bool
) -> tuple[Row | None, frozenset[int]]:
    """Return a row as the undo should leave it, and the positions of its conflicting columns.

    `before` is the row before the accident. `versions` has the row after the accident, and after
    each later write.
    """
    after, now = versions[0], versions[-1]
    everything = frozenset(range(len(table.columns)))
    if before is None or after is None or now is None:
        if len(versions) == 1:
            return before, frozenset()
        return before if overwrite else now, _different(before, after, everything)
    written: set[int] = set()
    for one, following in pairwise(versions):
        changed = _different(one, following, everything)
        written |= everything if all(table.columns[n].is_automatic for n in changed) else changed
    open_columns = _different(before, after, everything)
    kept = {n for n in written if table.columns[n].is_automatic}
    conflicting = open_columns & written - kept
    reverted = open_columns - (kept if overwrite else written)
    return _mixed(now, before, reverted), conflicting


def _after_race(
    table: Table, seen: Row | None, live: Row | None, wanted: Row | None
) -> tuple[bool, Row | None]:
    """Return whether a write concurrent with the undo conflicts, and the expected final row.

    The undo read the row as `seen` and planned to write `wanted`; the row is now `live`.
    """
    if live == seen:
        return False, wanted
    if seen is None or live is None or wanted is None:
        return live is not None or wanted is not None, wanted
    columns = _different(seen, wanted, frozenset(range(len(seen))))
    essential = frozenset(n for n in columns if not table.columns[n].is_automatic) or columns
    raced = _different(seen, live, frozenset(range(len(seen))))
    if raced & essential or all(table.columns[n].is_automatic for n in raced):
        return True, live
    return False, _mixed(live, wanted, columns - _different(seen, live, columns))


def _different(one: Row | None, other: Row | None, columns: frozenset[int]) -> frozenset[int]:
    if one is None or other is None:
        return columns
    return frozenset(n for n in columns if one[n] != other[n])


def _mixed(row: Row, source: Row, columns: frozenset[int]) -> tuple[Value, ...]:
    return tuple(source[n] if n in columns else value for n, value in enumerate(row))
