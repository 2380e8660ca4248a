"""A column of some rows, as they have it, and what is said of a row that is damaged."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.errors import CorruptionError

SLACK = 16
"""Bytes behind the last value that may be read with it."""


class DamagedRowError(CorruptionError):
    """A row, or a value in it, that TiDB would not have written; `row` is its place."""

    def __init__(self, row: int, what: str) -> None:
        super().__init__(what)
        self.row = row

    def __reduce__(self) -> tuple[object, ...]:
        return DamagedRowError, (self.row, str(self))


class Cells(Struct, frozen=True):
    """A column of rows: its values, empty where it has none, being NULL or not in the row."""

    values: ByteStrings
    is_null: Mask
    is_missing: Mask
