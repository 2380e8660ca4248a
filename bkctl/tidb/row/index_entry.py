"""Decodes an index entry into its column values and the row that it refers to.

    key     index prefix | one datum per column | [partition ID] [handle, unless it is unique]
    value   up to 9 bytes: [integer handle]
            longer: tail size (1) | [7D version] | [7F size (2) handle] | [7E partition ID (8)]
                    | [strings] | tail: [integer handle]

Source: TiDB's tablecodec package.
"""

from __future__ import annotations

from bkctl.tidb.row.datums import read_datum
from bkctl.tidb.schema.table_info import Index, Table
from bkctl.tidb.tablecodec import INDEX_SIZE

_VERSION, _HANDLE, _PARTITION = 0x7D, 0x7F, 0x7E
_PLAIN_VALUE, _ID_SIZE = 9, 8


def row_of_entry(table: Table, rest: bytes, value: bytes) -> tuple[bytes, int]:
    """Return an entry's row handle and partition ID (0 if absent); `split_key` returns `rest`."""
    handle, partition_id = _split_value(value)
    if rest:
        handle = rest if table.is_common_handle else rest[-_ID_SIZE:]
    return handle, partition_id


def split_key(index: Index, key: bytes) -> tuple[list[bytes | None], bytes]:
    """Return the column values in an entry's key, and the rest of the key."""
    values, at = [], INDEX_SIZE
    for _ in index.columns:
        value, at = read_datum(key, at)
        values.append(value)
    return values, key[at:]


def _split_value(value: bytes) -> tuple[bytes, int]:
    """Parse an index value into the row handle (b"" if absent) and partition ID (0 if absent)."""
    if len(value) <= _PLAIN_VALUE:
        return _flip_sign(value[:_ID_SIZE]) if len(value) >= _ID_SIZE else b"", 0
    end = len(value) - value[0]
    handle = _flip_sign(value[end : end + _ID_SIZE]) if value[0] >= _ID_SIZE else b""
    fields = value[3 if value[0] <= 1 and value[1] == _VERSION else 1 : end]
    if fields and fields[0] == _HANDLE:
        end = 3 + int.from_bytes(fields[1:3], "big")
        handle, fields = fields[3:end], fields[end:]
    if fields and fields[0] == _PARTITION:
        return handle, int.from_bytes(_flip_sign(fields[1 : 1 + _ID_SIZE]), "big")
    return handle, 0


def _flip_sign(number: bytes) -> bytes:
    return bytes([number[0] ^ 0x80]) + number[1:]
