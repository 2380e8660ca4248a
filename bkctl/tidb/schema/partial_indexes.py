"""Reads the conditions of partial indexes, and keeps queries from using such indexes.

TiDB allows only `column IS [NOT] NULL`, and the comparison of a column with a constant. The first
planners that had partial indexes take them for complete ones, and then miss rows.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from msgspec import Struct

from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.table_info import Table

IS_NULL, IS_NOT_NULL = "is null", "is not null"
NO_INDEX = " USE INDEX ()"
"""The index hint with which a query reads only the rows, by their key if it can."""

_COLUMN, _OPERATOR = r"`(?P<column>(?:[^`]|``)+)`", r"(?P<operator>[<>]=?|!?=)"
_CONSTANT = r"(?:_\w+)?(?P<constant>'(?:[^'\\]|'')*'|[\d.]+)"
_NULL_TEST = re.compile(f"{_COLUMN} (?P<operator>{IS_NULL}|{IS_NOT_NULL})", re.I)
_COLUMN_FIRST = re.compile(f"{_COLUMN} {_OPERATOR} {_CONSTANT}")
_CONSTANT_FIRST = re.compile(f"{_CONSTANT} {_OPERATOR} {_COLUMN}")
_MIRRORED = str.maketrans("<>", "><")


class Condition(Struct, frozen=True):
    """A test of the `column` with this lowercase name. `constant` is a number or quoted text."""

    column: str
    operator: str
    constant: str = ""


def parse_condition(text: str) -> Condition | None:
    """Return the parts of a condition as TiDB stores it, or None if it has any other form."""
    for pattern in (_NULL_TEST, _COLUMN_FIRST, _CONSTANT_FIRST):
        if found := pattern.fullmatch(text):
            operator = found["operator"].lower()
            return Condition(
                found["column"].replace("``", "`").lower(),
                operator.translate(_MIRRORED) if pattern is _CONSTANT_FIRST else operator,
                found.groupdict().get("constant", ""),
            )
    return None


def without_partial_indexes(table: Table, not_null: Collection[str] = ()) -> str:
    """Return the index hint that keeps a query from a table's partial indexes, or "" if none.

    The query wants only rows with values in the columns `not_null`, whose names are in lowercase.
    """
    visible = (each for each in table.indexes if not each.is_invisible)
    return ignoring(((each.name.text, each.condition) for each in visible), not_null)


def ignoring(indexes: Iterable[tuple[str, str]], not_null: Collection[str] = ()) -> str:
    """Return the hint of `without_partial_indexes` for visible indexes' names and conditions."""
    harmless = {Condition(each, IS_NOT_NULL) for each in not_null}
    names = [quoted(name) for name, own in indexes if own and parse_condition(own) not in harmless]
    return f" IGNORE INDEX ({', '.join(names)})" if names else ""
