"""What undos and loads share to infer the time zone of a writer from its index entries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.export.formats.value_literals import NULL, for_any_zone, literals
from bkctl.tidb.rewrite.expressions import Expressions, Literals
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.schema.table_info import Column, Index
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import ColumnCells

_MINUTES = sorted(range(-12 * 60, 14 * 60 + 1, 15), key=lambda n: (n % 30, n % 60, abs(n)))
OFFSETS = [f"{'-' if n < 0 else '+'}{abs(n) // 60:02}:{abs(n) % 60:02}" for n in _MINUTES]
"""The time zones to try after the server's own, starting with UTC and the whole hours."""


def zoned_places(expressions: Expressions, index: Index, row: Literals) -> list[int]:
    """Return the positions of the virtual columns in `index` that the time zone can change."""
    return [
        place
        for place, each in enumerate(index.columns)
        if expressions.columns[each.name.folded].is_virtual
        and expressions.depends_on_zone(each.name.folded, row)
    ]


def entry_conditions(
    expressions: Expressions, index: Index, row: Literals, entry: Sequence[bytes | None]
) -> Iterator[str]:
    """Yield SQL conditions that hold if the time zone reproduces the values of a row's `entry`."""
    for place in zoned_places(expressions, index, row):
        name, prefix = index.columns[place].name.folded, index.columns[place].length
        indexed = _index_literal(expressions.columns[name], entry[place])
        yield expressions.yields_index_value(name, prefix, row, indexed)


def _index_literal(column: Column, value: bytes | None) -> str:
    if value is None:
        return NULL
    if column.type.kind in kinds.TEXTS:
        return f"x'{value.hex()}'"
    stored = ByteStrings.of([value, bytes(SLACK)]).slice(0, 1)
    return for_any_zone(column, literals(column, ColumnCells(stored, np.zeros(1, np.bool_)))[0])
