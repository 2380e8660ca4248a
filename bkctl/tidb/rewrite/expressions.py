"""Writes the expressions that TiDB computes from a row, for a given row.

TiDB evaluates generated columns and partition expressions in the time zone of the session that
writes. It does not record that zone, so only the stored results tell which zones fit.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from bkctl.tidb.rewrite.write_rules import STRING_OR_NAME, WriteRules, exact_value, name_of
from bkctl.tidb.schema.ddl import HASH, KEY, RANGE, quoted
from bkctl.tidb.schema.table_info import UNSIGNED, Column, Constraint
from bkctl.tidb.values import decode_column as kinds

Literals = Mapping[str, str]
"""A row's SQL literals by the folded names of its stored columns."""

UNKNOWN_VALUE = "DEFAULT"
"""Stands for a stored generated column in a row that combines the inputs of several versions."""

# TiDB converts a text that ends with an offset. A hexadecimal literal can hide one.
_TIME_WITH_OFFSET = re.compile(r"\d\d:\d\d[\d:.]* *(?:[Zz]|[+-]\d\d)|\bx'")


class Expressions(WriteRules):
    """Builds SQL conditions that tell whether a session's time zone reproduces a row."""

    def depends_on_zone(self, name: str, row: Literals) -> bool:
        """Return whether a column is generated, and the time zone can matter for this row."""
        texts = (row[each] for each in self.inputs(name) if self._is_text(each))
        return self.may_depend_on_zone(name) and (
            name in self._zoned or any(map(_TIME_WITH_OFFSET.search, texts))
        )

    def value(self, name: str, row: Literals, *, is_recomputed: bool = False) -> str:
        """Return a SQL expression for the value of the column `name` in `row`.

        A virtual column is computed from its inputs; with `is_recomputed`, a stored one is too.
        """
        column = self.columns[name]
        if column.is_virtual or (
            column.generated_expr_string and (is_recomputed or row[name] == UNKNOWN_VALUE)
        ):
            return _typed(column, self._with_values(column.generated_expr_string, row))
        return _typed(column, row[name])

    def yields_stored_value(self, name: str, row: Literals) -> str:
        """Return a SQL condition that recomputing column `name` gives the value stored in `row`."""
        computed = self.value(name, row, is_recomputed=True)
        return f"{exact_value(self.columns[name], computed)} <=> {row[name]}"

    def yields_index_value(self, name: str, prefix: int, row: Literals, indexed: str) -> str:
        """Return a SQL condition that recomputing column `name` gives the index value `indexed`.

        `prefix` is the index's prefix length, or negative if it indexes the entire value.
        """
        computed = self.value(name, row)
        if self.columns[name].type.kind in kinds.TEXTS:
            computed = _sort_key(computed if prefix < 0 else f"LEFT({computed}, {prefix})")
        return f"{computed} <=> {indexed}"

    def partition_depends_on_zone(self, row: Literals) -> bool:
        """Return whether the time zone can decide the partition of this row."""
        return any(
            not self.columns[name].is_virtual or self.depends_on_zone(name, row)
            for name in self.zoned_placing
        )

    def passes(self, check: Constraint, row: Literals) -> str:
        """Return a SQL condition that `row` does not violate a CHECK constraint."""
        return f"({self._with_values(check.expr_string, row)}) IS NOT FALSE"

    def yields_partition(self, id: int, row: Literals) -> str:
        """Return a condition that holds if TiDB would assign a row to the partition `id`."""
        partition, all_parts = self.table.partition, self.table.partitions
        assert partition is not None
        place = [each.id for each in all_parts].index(id)
        if partition.expr:
            values = [f"({self._with_values(partition.expr, row)})"]
        else:
            values = [self.value(name, row) for name in self.partition_columns(partition)]
        if partition.type == HASH:
            return f"ABS(IFNULL({values[0]}, 0) % {len(all_parts)}) = {place}"
        if partition.type == KEY:
            texts = (
                _sort_key(value) if self._is_text(name) else f"CAST({value} AS BINARY)"
                for name, value in zip(self.partition_columns(partition), values, strict=True)
            )
            hashed = ", ".join(f"IFNULL({each}, x'00')" for each in texts)
            return f"CRC32(CONCAT({hashed})) % {len(all_parts)} = {place}"
        if partition.type == RANGE:
            lower = _is_below(values, all_parts[place - 1].less_than or ()) if place else "FALSE"
            return f"{_is_below(values, all_parts[place].less_than or ())} AND NOT {lower}"
        listed = all_parts[place].in_values or []
        if listed and ["DEFAULT"] not in listed:
            return _is_among(values, listed)
        others = [one for each in all_parts if each.id != id for one in each.in_values or ()]
        return f"NOT {_is_among(values, others)}"

    def _with_values(self, expression: str, row: Literals) -> str:
        def replace(found: re.Match[str]) -> str:
            name = name_of(found)
            return self.value(name, row) if name in self.columns else found[0]

        return STRING_OR_NAME.sub(replace, expression)


def _sort_key(text: str) -> str:
    return f"WEIGHT_STRING({text})"


def _is_below(values: Sequence[str], bounds: Sequence[str]) -> str:
    """Return the condition of VALUES LESS THAN, for which NULL is the lowest value."""
    if not bounds:
        return "FALSE"
    if bounds[0].upper() == "MAXVALUE":
        return "TRUE"
    rest = _is_below(values[1:], bounds[1:])
    return f"IFNULL({values[0]} < {bounds[0]} OR ({values[0]} = {bounds[0]} AND {rest}), TRUE)"


def _is_among(values: Sequence[str], listed: Sequence[Sequence[str]]) -> str:
    matches = (f"({', '.join(values)}) <=> ({', '.join(each)})" for each in listed)
    return f"({' OR '.join(matches) or 'FALSE'})"


def _typed(column: Column, expression: str) -> str:
    """Convert an expression as if it were stored in a column."""
    type, digits = column.type, max(column.type.decimals, 0)
    if type.kind in kinds.TEXTS and type.charset != "binary":
        return f"(CONVERT({expression} USING {type.charset}) COLLATE {quoted(type.collation)})"
    if type.kind in kinds.TEXTS:
        return f"(BINARY ({expression}))"
    targets = {
        **dict.fromkeys(kinds.INTEGER_TYPES, "UNSIGNED" if column.has(UNSIGNED) else "SIGNED"),
        **dict.fromkeys((kinds.DATETIME, kinds.TIMESTAMP), f"DATETIME({digits})"),
        kinds.YEAR: "YEAR",
        kinds.DATE: "DATE",
        kinds.TIME: f"TIME({digits})",
        kinds.DECIMAL: f"DECIMAL({type.length}, {digits})",
        kinds.FLOAT: "FLOAT",
        kinds.DOUBLE: "DOUBLE",
        kinds.JSON: "JSON",
    }
    target = targets.get(type.kind)
    return f"CAST({expression} AS {target})" if target else f"({expression})"
