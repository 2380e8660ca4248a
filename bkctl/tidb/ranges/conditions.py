"""Turns the two ends of a range of encoded column values into an SQL condition."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.tidb.ranges.key_columns import UNKNOWN, KeyColumn, Value

ALL_ROWS = "TRUE"
_NULL = b"\0"
_MIN_HANDLE = 9
"""TiDB pads a shorter clustered key with zeros to this size."""


class KeyLayout(Struct, frozen=True):
    """The columns of a row key or an index key, after its prefix.

    - `indexed`: the columns of an index; empty for a row key.
    - `handle`: the row ID or the clustered primary key.
    - `is_unique`: whether the key has the handle only if an indexed value is NULL.
    - `is_padded`: whether the handle is a clustered key that is not a single integer.
    """

    indexed: tuple[KeyColumn, ...]
    handle: tuple[KeyColumn, ...]
    is_unique: bool = False
    is_padded: bool = False


class Cut(Struct, frozen=True):
    """A position among keys: just before, or just after, all keys that start with `values`."""

    values: tuple[Value, ...] = ()
    is_after: bool = False
    is_exact: bool = True


def find_cut(layout: KeyLayout, data: bytes, *, is_end: bool) -> Cut:
    """Return the position that has exactly the keys less than `data` before it.

    If SQL cannot express that position, return one that makes the range wider.
    """
    values: list[Value] = []
    columns = (*layout.indexed, *layout.handle)
    for number, column in enumerate(columns):
        is_complete = layout.is_unique and all(each.encoded != _NULL for each in values)
        if not data or (is_complete and number == len(layout.indexed)):
            return Cut(tuple(values), is_after=bool(data))
        if column.is_nullable and data.startswith(_NULL):
            values.append(Value(column.name, "NULL", _NULL))
            data = data[1:]
            continue
        # A value of another type means that the key was not written with this definition.
        is_foreign = not data.startswith(column.flag) and data[1:].strip(b"\0\xff")
        place = UNKNOWN if is_foreign else column.locate(data)
        if not place.is_exact:
            near = place.above if is_end else place.below
            if near is None:
                return Cut(tuple(values), is_after=is_end, is_exact=False)
            return Cut((*values, near), is_after=not is_end, is_exact=False)
        if place.above is None:
            return Cut(tuple(values), is_after=True)
        if not data.startswith(place.above.encoded):
            if not place.is_least:
                return Cut((*values, place.above))
            null = [Value(column.name, "NULL", _NULL)] if column.is_nullable else []
            return Cut((*values, *null), is_after=column.is_nullable)
        values.append(place.above)
        data = data[len(place.above.encoded) :]
    size = sum(len(each.encoded) for each in values[len(layout.indexed) :])
    padding = bytes(max(0, _MIN_HANDLE - size) if layout.is_padded else 0)
    return Cut(tuple(values), is_after=data > padding)


def condition(layout: KeyLayout, start: Cut, end: Cut) -> str | None:
    """Return the SQL condition for the keys between two positions, or None if there is no key."""
    shared = 0
    while shared < min(len(start.values), len(end.values)):
        if start.values[shared] != end.values[shared]:
            break
        shared += 1
    lower, upper = start.values[shared:], end.values[shared:]
    if (not lower and start.is_after) or (not upper and not end.is_after):
        return None
    columns = (*layout.indexed, *layout.handle)[shared:]
    terms = [_equal(each) for each in start.values[:shared]]
    if lower:
        terms.append(_beyond(columns, lower, ">", is_inclusive=not start.is_after))
    if upper:
        terms.append(_beyond(columns, upper, "<", is_inclusive=end.is_after))
    if "FALSE" in terms:
        return None
    return " AND ".join(each for each in terms if each != ALL_ROWS) or ALL_ROWS


def _equal(value: Value) -> str:
    return f"{value.expression} {'IS' if value.encoded == _NULL else '='} {value.literal}"


def _beyond(
    columns: Sequence[KeyColumn], values: Sequence[Value], sign: str, *, is_inclusive: bool
) -> str:
    """Return the condition that a key is greater or less than `values`, with NULL as the least.

    Older TiDB versions scan the entire table for a comparison of tuples, so it is spelled out.
    """
    value, is_last = values[0], len(values) == 1
    may_equal = is_last and is_inclusive
    if value.encoded == _NULL and may_equal:
        return ALL_ROWS if sign == ">" else _equal(value)
    if value.encoded == _NULL:
        cases = [f"{value.expression} IS NOT NULL"] if sign == ">" else []
    else:
        cases = [f"{value.expression} {sign}{'=' if may_equal else ''} {value.literal}"]
        if sign == "<" and columns[0].is_nullable:
            cases.append(f"{columns[0].name} IS NULL")
    rest = "FALSE"
    if not is_last:
        rest = _beyond(columns[1:], values[1:], sign, is_inclusive=is_inclusive)
    if rest != "FALSE":
        cases.append(_equal(value) if rest == ALL_ROWS else f"{_equal(value)} AND {rest}")
    return f"({' OR '.join(cases)})" if len(cases) > 1 else "".join(cases) or "FALSE"
