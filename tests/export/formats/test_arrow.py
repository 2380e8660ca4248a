"""Tests Arrow conversion of values that no longer fit their column's type."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.export.formats.arrow import TooNarrowError, array_of
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.schema.table_info import UNSIGNED, Column, FieldType, Name
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import ColumnCells


def cells_of(*values: bytes) -> ColumnCells:
    """Return a column's cells, with other bytes between the values; empty values are NULL."""
    strings = ByteStrings.of([bytes(SLACK), *values, bytes(SLACK)])
    return ColumnCells(strings.slice(1, len(values) + 1), np.array([not each for each in values]))


@pytest.mark.parametrize(
    ("kind", "flags", "stored", "number"),
    [
        (kinds.LONG, UNSIGNED, b"\xff" * 8, -1),  # of a SET with 64 names, changed to INT UNSIGNED
        (kinds.TINY, 0, (300).to_bytes(2, "little"), 300),
    ],
)
def test_out_of_range_integers_are_widened_to_64_bits(
    kind: int, flags: int, stored: bytes, number: int
) -> None:
    column = Column(7, Name("n"), FieldType(kind, flags, -1, -1), 5)
    assert array_of(column, cells_of(b"\x01", b"")).to_pylist() == [1, None]
    cells = cells_of(b"\x01", stored)
    with pytest.raises(TooNarrowError, match="7"):
        array_of(column, cells)
    wide = array_of(column, cells, is_wide=True)
    assert (wide.type, wide.to_pylist()) == (pa.int64(), [1, number])
