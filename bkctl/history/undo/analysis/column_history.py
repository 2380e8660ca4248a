"""Follows a table's columns through DDL, and reads old rows in the columns' newest types.

To convert a column, TiDB adds a hidden one with a new ID, writes each row again with both values,
and then replaces the old column. Those rows show what TiDB makes of a value. Any other old value is
converted only if the new type holds it unchanged. A column can also be narrowed under its old ID.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from decimal import Decimal
from itertools import pairwise

import numpy as np
from msgspec.structs import replace

from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.export.formats.value_literals import NULL, OLD_TYPE, literals, value_of
from bkctl.history.schemas import PhysicalTable
from bkctl.tidb.rewrite.rewrite_rows import RowIds
from bkctl.tidb.schema.ddl import string_literal
from bkctl.tidb.schema.table_info import NOT_NULL, PUBLIC, UNSIGNED, ZEROFILL, Column, Table
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.column_fit import fits, has_other_default, is_narrowed, loses_top_bit
from bkctl.tidb.values.encode_default import stored_default
from bkctl.tidb.values.table_decoder import TableRows, data_columns

SCHEMA = """
    CREATE TABLE conversions (
        table_id, column_id, old, new, PRIMARY KEY (table_id, column_id, old)
    ) WITHOUT ROWID
"""
_CONVERTED = "SELECT new FROM conversions WHERE table_id = ? AND column_id = ? AND old = ?"
_CHANGING = "_col$_"
_EXACT_NUMBERS = kinds.INTEGER_TYPES | {kinds.DECIMAL}


class ColumnHistory:
    """Tracks a table's columns through DDL, and converts old values to the newest column types.

    `added` lists the added columns, and `dropped` the dropped columns with their timestamps.
    """

    def __init__(self, table: PhysicalTable, database: sqlite3.Connection) -> None:
        self._database, self._id = database, table.definitions[-1].info.id
        definitions = [each for each in table.definitions if each.info.id == self._id]
        models = [each.model for each in definitions]
        self._former: dict[int, Column] = {}
        self._converted_at: dict[int, int] = {}
        self.dropped: list[tuple[Column, int]] = []
        for old, new in pairwise(definitions):
            for column, successor in _successors(old.model, new.model):
                if successor is None:
                    self.dropped.append((column, new.since))
                else:
                    self._former[successor.id] = column
                    self._converted_at[successor.id] = new.since
        every = {each.id: each for model in models for each in model.cols or ()}
        # A conversion that is still running, or was cancelled, has written rows too.
        self._targets = [
            each for each in every.values() if each.id in self._former or _converts(each)
        ]
        first = {each.id for each in models[0].columns}
        self.added = [one for one in data_columns(models[-1]) if self._origin(one).id not in first]
        self.has_conversions = bool(self._targets)
        self._forms: dict[int, list[Column]] = {}
        for column in (each for model in models for each in model.columns):
            self._forms.setdefault(column.id, []).append(column)
        # Each definition of a column with another default, and the times between which it applied.
        times = (0, *(each.since for each in definitions[1:]))
        self._old_defaults = [
            (column, since, until)
            for model, (since, until) in zip(models, pairwise(times), strict=False)
            for column in data_columns(model)
            if has_other_default(column, self._forms[column.id][-1])
        ]
        self.has_old_defaults = bool(self._old_defaults)
        self._ids = {id: id for id in every}
        self._running = {_converts(each): each.type for each in models[-1].cols or ()}

    def with_running_conversion(self, column: Column) -> Column:
        """Return a column with the integer or string type into which TiDB is converting it."""
        target = self._running.get(column.name.folded)
        for family in kinds.INTEGER_TYPES, kinds.TEXTS:
            if target is not None and {target.kind, column.type.kind} <= family:
                return replace(column, changing_type=target)
        return column

    def is_narrowed(self, column: Column) -> bool:
        """Return whether a column's ID has had values that may not fit `column`."""
        return any(is_narrowed(old, column) for old in self._forms[column.id])

    def add_old_defaults(
        self, images: ByteStrings, before: TableRows, after: TableRows, times: I64, is_delete: Mask
    ) -> ByteStrings:
        """Return the rows that writes replaced, with the defaults that they showed at `times`.

        `images` are these rows as stored, and `before` decodes them. A column stays absent if the
        row `after` lacks it too, so that both show the same value.
        """
        for column, since, until in self._old_defaults:
            is_lost = ~before.stores(column) & (is_delete | after.stores(column))
            if len(places := np.flatnonzero(is_lost & (since < times) & (times <= until))):
                rewriter = RowIds(self._ids, {column.id: stored_default(column)})
                images = replaced(images, [(places, rewriter.renumber(images.take(places)))])
        return images

    def learn(self, rows: TableRows, times: Sequence[int]) -> None:
        """Record how TiDB converted values, from rows that have both the old and the new column.

        `times` has their commit times. Once the new column is public, TiDB converts the other way.
        """
        for column in self._targets:
            if former := self._former.get(column.id):
                old, new = (literals(each, rows.cells(each)) for each in (former, column))
                both = np.flatnonzero(rows.stores(former) & rows.stores(column)).tolist()
                until = self._converted_at[column.id]
                self._database.executemany(
                    "INSERT OR IGNORE INTO conversions VALUES (?, ?, ?, ?)",
                    ((self._id, column.id, old[n], new[n]) for n in both if times[n] < until),
                )

    def shown(self, column: Column) -> Column:
        """Return the form of a column by which its stored values are read."""
        return next((e for e in self._forms[column.id] if loses_top_bit(e, column)), column)

    def literals(self, column: Column, rows: TableRows) -> list[str]:
        """Return a column's values as SQL literals in its newest type.

        The literal of a value that cannot be converted ends with `OLD_TYPE`.
        """
        found = literals(self.shown(column), rows.cells(column))
        if former := self._former.get(column.id):
            old = self.literals(former, rows)
            for n in np.flatnonzero(~rows.stores(column)).tolist():
                found[n] = self._convert(old[n], former, column)
        return found

    def are_converted(self, before: TableRows, after: TableRows) -> Mask:
        """Return a mask of the updates that store a column in its new type for the first time."""
        found = np.zeros(len(after), np.bool_)
        for each in self._targets:
            found |= after.stores(each) & ~before.stores(each)
        return found

    def _origin(self, column: Column) -> Column:
        return self._origin(self._former[column.id]) if column.id in self._former else column

    def _convert(self, literal: str, old: Column, new: Column) -> str:
        if literal.endswith(OLD_TYPE) or (literal == NULL and not new.has(NOT_NULL)):
            return literal
        if seen := self._database.execute(_CONVERTED, (self._id, new.id, literal)).fetchone():
            return str(seen[0])
        return same_value(literal, old, new) or literal + OLD_TYPE


def same_value(literal: str, old: Column, new: Column) -> str:
    """Convert a SQL literal from column `old` to `new`; return "" if its value might change."""
    source, target = old.type, new.type
    if literal == NULL:
        return ""
    if source.kind in _EXACT_NUMBERS and target.kind in _EXACT_NUMBERS:
        return _same_number(Decimal(literal), new)
    if source.kind in _EXACT_NUMBERS and target.kind in kinds.TEXTS and not old.has(ZEROFILL):
        literal = f"'{literal}'"
    elif source.kind not in {*kinds.TEXTS, kinds.ENUM} or source.charset != target.charset:
        return ""
    if not literal.startswith("'") or literal.endswith(" '") or target.charset == "binary":
        return ""
    if target.kind == kinds.ENUM:
        members = target.elements or []
        return literal if "" not in members and literal in map(string_literal, members) else ""
    return literal if target.kind in kinds.TEXTS and fits(value_of(literal), new) else ""


def _same_number(number: Decimal, column: Column) -> str:
    is_integer = column.type.kind in kinds.INTEGER_TYPES
    scale = 0 if is_integer else max(column.type.decimals, 0)
    text = f"{number:.{scale}f}"
    if is_integer:
        is_in_range = fits(text.encode(), column)
    else:
        is_in_range = number.copy_abs() < 10 ** (column.type.length - scale)
        is_in_range &= number >= 0 or not column.has(UNSIGNED)
    return text if is_in_range and Decimal(text) == number else ""


def _converts(column: Column) -> str:
    """Return the name of the column that MODIFY COLUMN is converting into `column`, or "".

    For example, TiDB's hidden column `_Col$_price_0` replaces `price`.
    """
    if column.state == PUBLIC or not column.name.folded.startswith(_CHANGING):
        return ""
    return column.name.folded.removeprefix(_CHANGING).rpartition("_")[0]


def _successors(old: Table, new: Table) -> Iterator[tuple[Column, Column | None]]:
    """Yield each column of `old` that `new` lacks, with its converted column or None if dropped."""
    before, after = ({each.id: each for each in data_columns(one)} for one in (old, new))
    origins = {each.id: _converts(each) for each in old.cols or ()}
    came = {origins.get(id) or after[id].name.folded: after[id] for id in after.keys() - before}
    for id in sorted(before.keys() - after):
        yield before[id], came.get(before[id].name.folded)
