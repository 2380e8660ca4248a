"""Decides from a row's SQL literals whether a partial index has an entry for it."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping
from datetime import date
from decimal import Decimal
from typing import Any

from bkctl.export.formats.value_literals import NULL
from bkctl.tidb.schema.partial_indexes import IS_NULL, Condition
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values import decode_column as kinds

_OPERATORS: Mapping[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_NUMBER = re.compile(r"-?\d+(\.\d+)?")
_DAY = re.compile(r"'(\d{4}-\d\d-\d\d)(?: [\d:.]+)?'")
# Whether two such texts are equal depends on a collation only through their case.
_PLAIN_TEXT = re.compile(r"'(?:[\w.@-]+(?: [\w.@-]+)*)?'", re.ASCII)


def is_covered(condition: Condition, column: Column, literal: str) -> bool | None:
    """Return whether the value `literal` of `column` meets `condition`, or None if uncertain."""
    if not condition.constant:
        return (literal == NULL) == (condition.operator == IS_NULL)
    if literal == NULL:
        return False
    compare, texts = _OPERATORS[condition.operator], (literal, condition.constant)
    kind = column.type.kind
    if kind in kinds.MOMENTS:
        days = [_day(each) for each in texts]
        # A time zone can move a TIMESTAMP to the next or the previous day.
        is_clear = all(days) and abs(days[0] - days[1]) > (kind == kinds.TIMESTAMP)
        return compare(*days) if is_clear else None
    if kind in (*kinds.INTEGER_BITS, kinds.DECIMAL) and all(map(_NUMBER.fullmatch, texts)):
        return compare(*map(Decimal, texts))
    is_text = kind in kinds.TEXTS or kind == kinds.ENUM
    if is_text and condition.operator in ("=", "!=") and all(map(_PLAIN_TEXT.fullmatch, texts)):
        ignores_case = column.type.collation.endswith("_ci")
        return compare(*(each.lower() if ignores_case else each for each in texts))
    return None


def _day(literal: str) -> int:
    """Return the number of the day in a literal, or 0 if it has no valid date."""
    try:
        return date.fromisoformat(found[1]).toordinal() if (found := _DAY.search(literal)) else 0
    except ValueError:
        return 0
