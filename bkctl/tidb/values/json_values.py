"""Represents column values in JSON: as text, as `{"hex": …}` for bytes, or as null."""

from __future__ import annotations

import re

import numpy as np

from bkctl.tidb.schema.table_info import Bits, Column
from bkctl.tidb.values.decode_column import BIT, texts
from bkctl.tidb.values.table_decoder import ColumnCells

# Control characters other than tabs and line breaks mark a value as binary.
_NO_TEXT = re.compile(r"[\x00-\x08\x0e-\x1f]")
_CONTROL_BYTES = bytes([*range(9), *range(14, 32)])


def as_text(value: bytes) -> str | None:
    """Return a column value as text, or None if it is binary."""
    if isinstance(value, Bits):
        return None
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return None if _NO_TEXT.search(text) else text


def as_json(value: bytes | None) -> object:
    """Return the JSON value for a column value in SQL's text form."""
    text = None if value is None else as_text(value)
    return {"hex": value.hex().upper()} if value is not None and text is None else text


def column_as_json(column: Column, cells: ColumnCells) -> list[object]:
    """Return the JSON values of a column in a batch of rows."""
    values = texts(column, cells.values).tolist()
    if column.type.kind == BIT:
        found = [as_json(Bits(value)) for value in values]
    else:
        found = _all_as_text(values) or [as_json(value) for value in values]
    for row in np.flatnonzero(cells.is_null).tolist():
        found[row] = None
    return found


def _all_as_text(values: list[bytes]) -> list[object] | None:
    """Decode all values in one step, or return None if any of them is binary."""
    joined = b"\0".join(values)
    if len(joined) - len(joined.translate(None, _CONTROL_BYTES)) != len(values) - 1:
        return None
    try:
        return list(joined.decode().split("\0"))
    except UnicodeDecodeError:
        return None
