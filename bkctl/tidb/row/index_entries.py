"""Find the rows that index entries point to.

    key     t | table ID | _i | index ID | the indexed values | [handle]
    value   up to 9 bytes:  [integer handle (8)] | [flag]
            longer:         tail size (1) | [7D version] | [7F size (2) handle]
                            | [7E partition ID (8)] | [restored data] | [integer handle] | [flag]

The value has the handle if the indexed values are unique, and otherwise the key has it. Only a
global index has the partition ID. Source: TiDB's tablecodec package.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.string_assembly import concatenated, repeated, replaced, substrings
from bkctl.codec.strings import I64, U8, ByteStrings
from bkctl.errors import CorruptionError
from bkctl.tidb.row.datums import read_datum
from bkctl.tidb.schema.table_info import Index, Table
from bkctl.tidb.tablecodec import INDEX_SIZE

_VERSION, _HANDLE, _PARTITION = 0x7D, 0x7F, 0x7E
_PLAIN_ENTRY = 9
_ID_SIZE = 8
_NULL, _STRING, _FIXED = 0, 1, (3, 4, 5, 7)
_GROUP = 9


def row_keys(table: Table, index: Index, keys: ByteStrings, values: ByteStrings) -> ByteStrings:
    """Return the key of the row that each entry of a non-empty batch points to.

    Raise CorruptionError if an entry is malformed.
    """
    is_long = values.lengths > _PLAIN_ENTRY
    tails = np.where(is_long, _byte_at(values, 0), values.lengths)
    at = np.where((tails <= 1) & (_byte_at(values, 1) == _VERSION), 3, 1)
    if table.is_common_handle:
        in_value = is_long & (_byte_at(values, at) == _HANDLE)
        first = at + 3
        sizes = 256 * _byte_at(values, at + 1).astype(np.int64) + _byte_at(values, at + 2)
        at = np.where(in_value, first + sizes, at)
        in_key = _after_datums(keys, len(index.columns))
    else:
        in_value = tails >= _ID_SIZE
        first, sizes = values.lengths - tails, np.full(len(values), _ID_SIZE)
        in_key = keys.lengths - _ID_SIZE
    is_cut = np.where(
        in_value,
        (first < 0) | (first + sizes > values.lengths),
        (in_key <= INDEX_SIZE) | (in_key >= keys.lengths),
    )
    table_ids = keys.trimmed(1, 0)
    if index.is_global:
        is_cut |= (_byte_at(values, at) != _PARTITION) | (at + _ID_SIZE >= values.lengths)
        table_ids = substrings(values, at + 1, values.lengths)
    if is_cut.any():
        raise CorruptionError(f"an entry of index {index.name.text!a} has no valid handle")
    places = np.flatnonzero(in_value)
    stored = substrings(values, first, first + sizes).take(places)
    if len(places) and not table.is_common_handle:
        stored = concatenated(stored)
        stored.data[stored.starts] ^= 0x80  # Only keys have the sign bit flipped.
    handles = replaced(substrings(keys, in_key, keys.lengths), [(places, stored)])
    count = len(keys)
    table_ids = substrings(table_ids, 0, np.full(count, _ID_SIZE))
    return concatenated(repeated(b"t", count), table_ids, repeated(b"_r", count), handles)


def _byte_at(strings: ByteStrings, at: I64 | int) -> U8:
    return strings.data.take(strings.starts + at, mode="clip")


def _after_datums(keys: ByteStrings, count: int) -> I64:
    """Return the offset in each index key that follows its first `count` values."""
    at = np.full(len(keys), INDEX_SIZE)
    for _ in range(count):
        flags = _byte_at(keys, at)
        ends = at + np.where(flags == _NULL, 1, 1 + _ID_SIZE)
        going = np.flatnonzero(flags == _STRING)
        ends[going] = at[going] + 1
        while len(going):
            ends[going] += _GROUP
            marks = keys.data.take(keys.starts[going] + ends[going] - 1, mode="clip")
            going = going[(marks == 0xFF) & (ends[going] < keys.lengths[going])]
        for place in np.flatnonzero(~np.isin(flags, (_NULL, _STRING, *_FIXED))).tolist():
            ends[place] = read_datum(keys[place], int(at[place]))[1]
        at = np.minimum(ends, keys.lengths)
    return at
