"""Defines the values of one column in a batch of rows, and the error for a corrupt row."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.errors import CorruptionError

SLACK = 16
"""The padding, in bytes, that a buffer needs so that reads may run past its last value."""


class DamagedRowError(CorruptionError):
    """A corrupt row or column value; `row` is the row's index in its batch."""

    def __init__(self, row: int, what: str) -> None:
        super().__init__(what)
        self.row = row

    def __reduce__(self) -> tuple[object, ...]:
        return DamagedRowError, (self.row, str(self))


class Cells(Struct, frozen=True):
    """One column of a batch of rows; a value is empty where it is NULL or missing from the row."""

    values: ByteStrings
    is_null: Mask
    is_missing: Mask
