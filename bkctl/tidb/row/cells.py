"""Defines the values of one column in a batch of rows, and the error for a corrupt row."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.strings import I64, U8, ByteStrings, Mask
from bkctl.errors import CorruptionError

SLACK = 16
"""The padding, in bytes, that a buffer needs so that reads may run past its last value."""


class DamagedRowError(CorruptionError):
    """An error raised for a corrupt table row or column value.

    `row` is the index of that row in the batch of rows being decoded.
    """

    def __init__(self, row: int, what: str) -> None:
        super().__init__(what)
        self.row = row

    def __reduce__(self) -> tuple[object, ...]:
        return DamagedRowError, (self.row, str(self))


class Cells(Struct, frozen=True):
    """The values of one column in a batch of table rows.

    Fields, each with one element per row:
    - `values`: the encoded value, which is empty if it is NULL or missing.
    - `is_null`: whether the value is NULL.
    - `is_missing`: whether the row does not store the column, as when it was added later.
    """

    values: ByteStrings
    is_null: Mask
    is_missing: Mask


class CellGrid(Struct, frozen=True):
    """The `Cells` of several columns, as matrices with a line for each row."""

    data: U8
    starts: I64
    lengths: I64
    is_null: Mask
    is_missing: Mask
