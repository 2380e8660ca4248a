"""Finds the rows and index entries of TiDB's tables that a range of raw user keys holds."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.tidb.ranges.key_columns import (
    OPAQUE,
    UNKNOWN,
    KeyColumn,
    Value,
    integer_handle,
    key_column,
)
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.table_info import UNSIGNED, Index, Table, read_model
from bkctl.tidb.tablecodec import TablePart, table_prefix
from bkctl.user_data import private

_Span = tuple[bytes, bytes | None]
"""A range of keys without their common prefix; an end of None is unbounded."""

_MIDDLE = b"\x80"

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
    """Convert the key bytes `data` to a boundary that is expressed in column values.

    `is_end` says whether `data` is the end or the start of a range. If SQL cannot express the exact
    position, the boundary moves outward, so that the range becomes wider.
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
    """Return SQL that compares the tuple `columns` with `values` by `sign`, which is `<` or `>`.

    NULL sorts first. The comparison is written column by column, because older TiDB versions scan
    the entire table for a comparison of tuples.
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


class Bound(Struct, frozen=True):
    """One end of a row range: SQL expressions for the leading key columns, and their literals.

    A row with exactly these values need not exist.
    """

    columns: tuple[str, ...]
    values: tuple[str, ...]
    inclusive: bool


class RowRange(Struct, frozen=True):
    """Consecutive rows of a table or partition, or consecutive entries of one of its indexes.

    - `table_id`: the ID in the keys, which is the partition's if there is one.
    - `index`: the index's name, or None for rows.
    - `start`, `end`: the bounds, or None for the first and last row.
    - `where`: the SQL condition that selects the rows, or the rows of the index entries.
    - `exact`: if False, `where` can select further rows. It never selects too few.
    """

    database: str
    table: str
    table_id: int
    partition: str | None = None
    index: str | None = None
    start: Bound | None = None
    end: Bound | None = None
    where: str = ALL_ROWS
    exact: bool = True

    @property
    def source(self) -> str:
        """The table and partition, as they are written after FROM."""
        partition = "" if self.partition is None else f" PARTITION ({quoted(self.partition)})"
        return quoted(self.database, self.table) + partition

    def __str__(self) -> str:
        """Describe the range in a line that ends with SQL. Names in it may need escaping."""
        what = "rows" if self.index is None else f"entries of index {private(quoted(self.index))}"
        source, where = private(self.source), private(self.where)
        if self.where == ALL_ROWS:
            return f"{'all' if self.exact else 'some'} {what} of {source}"
        return f"{'' if self.exact else 'some of the '}{what} of {source} WHERE {where}"

    def to_json_dict(self) -> dict[str, object]:
        """Return the range as a JSON object."""
        return {**msgspec.to_builtins(self), "from": self.source}


class RowFinder:
    """Translates key ranges into ranges of table rows, using the table definitions it is given."""

    def __init__(self, tables: Iterable[TableInfo]) -> None:
        self._tables = {
            each: table for table in tables for each in table.physical_ids if 0 < each < 1 << 62
        }
        self._ids = sorted(self._tables)

    def rows(self, start_key: bytes, end_key: bytes) -> list[RowRange]:
        """Return the rows and index entries in `[start_key, end_key)`; an empty end is unbounded.

        Indexes are not listed for a table or partition that is entirely in the range. Keys of
        unknown tables and indexes are ignored.
        """
        first = bisect_right(self._ids, start_key, key=lambda each: table_prefix(each + 1))
        last = bisect_left(self._ids, end_key, key=table_prefix) if end_key else len(self._ids)
        found: list[RowRange] = []
        for table, ids in groupby(self._ids[first:last], self._tables.__getitem__):
            model = _read_model(table)
            for table_id in ids:
                found += _in_table(table, model, table_id, start_key, end_key)
        return found


def _read_model(table: TableInfo) -> Table | None:
    try:
        return read_model(msgspec.json.decode(table.stored, type=dict), "")
    except (CorruptionError, msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return None  # The table is still named, with a condition that is not exact.


def _in_table(
    table: TableInfo, model: Table | None, table_id: int, start_key: bytes, end_key: bytes
) -> Iterator[RowRange]:
    partition = next((each.name for each in table.partitions if each.id == table_id), None)
    whole = RowRange(table.database.name, table.name, table_id, partition)
    has_rows = partition is not None or not table.partitions
    if model is not None and (model.view is not None or model.sequence is not None):
        return
    is_whole = _span(table_prefix(table_id), start_key, end_key) == (b"", None)
    if model is None or (is_whole and has_rows):
        yield from [replace(whole, exact=is_whole)] if has_rows else ()
        return
    for index in sorted(model.indexes, key=lambda each: each.id):
        has_keys = not (index.is_columnar or (index.is_primary and model.is_clustered))
        span = _span(TablePart(table_id, index.id).prefix, start_key, end_key)
        if span is not None and has_keys and (has_rows != index.is_global or not table.partitions):
            entries = replace(whole, index=index.name.text, exact=not index.condition)
            yield from _bounded(entries, _index_layout(model, index), [span])
    if has_rows and (span := _span(TablePart(table_id).prefix, start_key, end_key)) is not None:
        layout = KeyLayout((), _handle(model, in_index=False), is_padded=model.is_common_handle)
        is_unsigned = model.pk_is_handle and any(c.has(UNSIGNED) for c in model.primary_columns)
        yield from _bounded(whole, layout, _as_unsigned(*span) if is_unsigned else [span])


def _span(prefix: bytes, start_key: bytes, end_key: bytes) -> _Span | None:
    """Clip a key range to the keys with `prefix`, and return its bounds without the prefix.

    An end of None is unbounded. Return None if no key in the range has the prefix.
    """
    if start_key[: len(prefix)] > prefix or (end_key and end_key <= max(prefix, start_key)):
        return None
    return (
        start_key[len(prefix) :] if start_key.startswith(prefix) else b"",
        end_key[len(prefix) :] if end_key.startswith(prefix) else None,
    )


def _as_unsigned(start: bytes, end: bytes | None) -> list[_Span]:
    """Convert a key range of an unsigned primary key to up to two ranges in numeric order.

    TiDB encodes the handle as signed, so values of 2**63 and above have the lowest keys.
    """

    def flipped(data: bytes) -> bytes:
        return bytes([data[0] ^ 0x80]) + data[1:] if data else _MIDDLE

    if start <= bytes(8) and (end is None or end > b"\xff" * 8):
        return [(b"", None)]
    spans: list[_Span] = []
    if start < _MIDDLE:
        spans.append((flipped(start), flipped(end) if end and end < _MIDDLE else None))
    if end is None or end > _MIDDLE:
        spans.append((flipped(max(start, _MIDDLE)), flipped(end or b"")))
    return spans


def _columns(model: Table, index: Index) -> tuple[KeyColumn, ...]:
    by_offset = {each.offset: each for each in model.columns}
    return tuple(
        key_column(by_offset[each.offset], each.length) if each.offset in by_offset else OPAQUE
        for each in index.columns
    )


def _handle(model: Table, *, in_index: bool) -> tuple[KeyColumn, ...]:
    if model.is_common_handle:
        primary = next((each for each in model.indexes if each.is_primary), None)
        return (OPAQUE,) if primary is None else _columns(model, primary)
    if not model.pk_is_handle:
        return (integer_handle(None, in_index=in_index),)
    columns = model.primary_columns
    return (integer_handle(columns[0], in_index=in_index) if columns else OPAQUE,)


def _index_layout(model: Table, index: Index) -> KeyLayout:
    # A global index can have the partition's ID before the handle.
    handle = (OPAQUE,) if index.is_global else _handle(model, in_index=True)
    return KeyLayout(_columns(model, index), handle, index.is_unique, model.is_common_handle)


def _bounded(whole: RowRange, layout: KeyLayout, spans: list[_Span]) -> Iterator[RowRange]:
    for lower, upper in spans:
        start = find_cut(layout, lower, is_end=False)
        end = Cut(is_after=True) if upper is None else find_cut(layout, upper, is_end=True)
        if (where := condition(layout, start, end)) is not None:
            yield replace(
                whole,
                start=_bound(start, is_inclusive=not start.is_after),
                end=_bound(end, is_inclusive=end.is_after),
                where=where,
                exact=whole.exact and start.is_exact and end.is_exact,
            )


def _bound(cut: Cut, *, is_inclusive: bool) -> Bound | None:
    if not cut.values:
        return None
    columns = tuple(each.expression for each in cut.values)
    return Bound(columns, tuple(each.literal for each in cut.values), is_inclusive)
