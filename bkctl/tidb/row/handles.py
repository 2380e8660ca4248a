"""Decodes the handles in row keys: clustered primary key columns, or hidden row IDs.

    t | table ID (8) | _r | handle

A handle is an integer (8 sortable bytes), or the values of the primary key encoded as datums.
"""

from __future__ import annotations

from functools import cached_property

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.tidb.row.datum_reader import DatumReader
from bkctl.tidb.schema.table_info import PRIMARY, Column, Table

_SIZE = 8


class Handles:
    """Extracts the row ID or clustered primary key from the key of each row in a batch."""

    def __init__(self, table: Table, handles: ByteStrings) -> None:
        self._table, self._handles = table, handles

    def values(self, column: Column) -> ByteStrings | None:
        """Return each row's value of a primary key column, extracted from the row's key.

        The values are encoded as in TiDB's row format 2. Return None if the column is not stored in
        the keys. Raise DamagedRowError if a key does not match the table's primary key.
        """
        if self._table.pk_is_handle and column.has(PRIMARY):
            return self.numbers
        if not self._table.is_common_handle:
            return None
        primary = [each.id for each in self._table.primary_columns]
        return self._parts[primary.index(column.id)] if column.id in primary else None

    @cached_property
    def numbers(self) -> ByteStrings:
        """The integer row ID or primary key at the end of each row's key, as little-endian bytes.

        This is how TiDB's row format 2 stores an integer column.
        """
        handles = self._handles
        if (is_other := handles.lengths != _SIZE).any():
            raise DamagedRowError(
                int(is_other.argmax()), "the row's key does not end in an 8-byte row ID"
            )
        stored = np.ascontiguousarray(handles.rows()[:, ::-1])
        stored[:, -1] ^= 0x80
        starts = np.arange(len(handles)) * _SIZE
        return ByteStrings(stored.ravel(), starts, handles.lengths, _SIZE, stride=_SIZE)

    @cached_property
    def _parts(self) -> list[ByteStrings]:
        """The clustered primary key values from the row keys, as one array per key column."""
        reader, places = DatumReader(self._handles), np.arange(len(self._handles))
        at, found = self._handles.starts, []
        try:
            for _ in self._table.primary_columns:
                starts, sizes, at = reader.read(places, at)
                found.append((starts, np.maximum(sizes, 0)))
        except DamagedRowError as e:
            raise DamagedRowError(
                e.row, f"cannot decode the primary key in the row's key: {e}"
            ) from None
        return [ByteStrings(reader.data, starts, sizes) for starts, sizes in found]
