"""Exports the rows of a table that has no schema, with the table and its columns named by ID.

    handle            the integer at the end of the row's key, or the encoded clustered primary key
    c1, c2, …         the values, with only as much of a type as the row itself records
    absent_columns    the columns that the row does not store; the table's defaults would apply

The columns are not known in advance. Workers report the fields that they meet, and the table is
then exported again with all of them. A field is a column ID and a kind of value, as one integer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.row.without_schema import StoredType, stored_values
from bkctl.tidb.schema.table_info import PUBLIC, UNSIGNED, Column, FieldType, Name, Table
from bkctl.tidb.tablecodec import RECORD_SIZE
from bkctl.tidb.values.decode_column import DOUBLE, LONGLONG, decimal_texts
from bkctl.tidb.values.json_text import json_text
from bkctl.tidb.values.table_decoder import ColumnCells

DATABASE = "tables_by_id"

_KINDS = 16
_HANDLE, _ABSENT = -1, -2
"""Column IDs that no row can store."""
_INT_SIZE = 8
_LONG_TEXT = 251
_CHARSET, _COLLATION = "utf8mb4", "utf8mb4_bin"
_BLOB = FieldType(_LONG_TEXT, 0, -1, 0, "binary")
_TEXT = FieldType(_LONG_TEXT, 0, -1, 0, _CHARSET, _COLLATION)
_TYPES = {
    StoredType.INT: FieldType(LONGLONG, 0, 20, 0),
    StoredType.UINT: FieldType(LONGLONG, UNSIGNED, 20, 0),
    StoredType.DOUBLE: FieldType(DOUBLE, 0, 22, -1),
    StoredType.DECIMAL: _TEXT,
    StoredType.JSON: _TEXT,
}


def table_by_id(table_id: int, fields: Collection[int]) -> Table:
    """Build a definition for a table without a schema, from the `fields` found in its rows.

    A field combines a column ID and a stored type, and is used as the new column's ID.

    If the rows store one column in several ways, as in both row formats, each way gets a column.
    """
    ways = Counter(field // _KINDS for field in fields if field % _KINDS != StoredType.NULL)
    columns: list[tuple[int, str, FieldType]] = []
    for field in sorted(fields):
        column_id, kind = field // _KINDS, StoredType(field % _KINDS)
        if kind is not StoredType.NULL or not ways[column_id]:
            name = "handle" if column_id == _HANDLE else f"c{column_id}"
            suffix = f"_{kind.name.lower()}" if ways[column_id] > 1 else ""
            columns.append((field, name + suffix, _TYPES.get(kind, _BLOB)))
    columns.append((_ABSENT * _KINDS, "absent_columns", _TEXT))
    made = [
        Column(field, Name(name), kind, PUBLIC, place)
        for place, (field, name, kind) in enumerate(columns)
    ]
    return Table(table_id, Name(f"t{table_id}"), _CHARSET, _COLLATION, made)


class RowsById:
    """A batch of rows of a table without a schema, split into values by column ID and type.

    A field is a column ID and a stored type, combined in one integer. `known` are the fields that
    the exported table has, and `fields` those that these rows have. `others` has the indexes of the
    key-value pairs that are not TiDB rows, which are left out.
    """

    def __init__(self, raw_keys: ByteStrings, stored: ByteStrings, known: Collection[int]) -> None:
        self._column_ids = {field // _KINDS for field in known}
        self._rows: list[dict[int, bytes]] = []
        self.others: list[int] = []
        for place, pair in enumerate(zip(raw_keys.tolist(), stored.tolist(), strict=True)):
            try:
                self._rows.append(_fields(*pair))
            except CorruptionError:
                self.others.append(place)
        self.fields = {field for row in self._rows for field in row}

    def __len__(self) -> int:
        return len(self._rows)

    def cells(self, column: Column) -> ColumnCells:
        values: list[bytes | None]
        if column.id == _ABSENT * _KINDS:
            values = [self._absent(row) for row in self._rows]
        elif column.id % _KINDS == StoredType.NULL:
            values = [None] * len(self)
        else:
            values = [row.get(column.id) for row in self._rows]
        is_null = np.array([value is None for value in values], np.bool_)
        return ColumnCells(_strings([value or b"" for value in values]), is_null)

    def _absent(self, row: dict[int, bytes]) -> bytes:
        absent = self._column_ids - {field // _KINDS for field in row}
        return b" ".join(b"c%d" % each for each in sorted(absent))


def _fields(raw_key: bytes, row: bytes) -> dict[int, bytes]:
    handle = raw_key[RECORD_SIZE:]
    if len(handle) == _INT_SIZE:  # An encoded clustered primary key is always longer.
        found = {_HANDLE * _KINDS + StoredType.INT: handle[:0:-1] + bytes([handle[0] ^ 0x80])}
    else:
        found = {_HANDLE * _KINDS + StoredType.BYTES: handle}
    for column_id, kind, value in stored_values(row):
        found[column_id * _KINDS + kind] = _exported(kind, value)
    return found


def _exported(kind: StoredType, value: bytes) -> bytes:
    if kind is StoredType.DECIMAL:
        return decimal_texts(_strings([value]))[0]
    if kind is StoredType.JSON:
        try:
            return json_text(value).encode()
        except UnicodeEncodeError:
            raise CorruptionError("a JSON value is not valid UTF-8") from None
    return value


def _strings(values: list[bytes]) -> ByteStrings:
    return ByteStrings.of([*values, bytes(SLACK)]).slice(0, len(values))
