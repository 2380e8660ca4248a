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
from bkctl.codec.strings import I64, U8, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.tidb.row.datums import read_datum
from bkctl.tidb.schema.table_info import Index, Table
from bkctl.tidb.tablecodec import INDEX_SIZE
from bkctl.user_data import private

_VERSION, _HANDLE, _PARTITION, _RESTORED = 0x7D, 0x7F, 0x7E, 0x80
_PLAIN_ENTRY = 9
_ID_SIZE = 8
_NULL, _STRING, _FIXED = 0, 1, (3, 4, 5, 7)
_GROUP = 9


class IndexEntries:
    """Locates the handles, partition IDs and restored data in a non-empty batch of index entries.

    `ends` has the offset in each key that follows its indexed values. A malformed entry raises
    DamagedRowError.
    """

    def __init__(
        self, table: Table, index: Index, keys: ByteStrings, values: ByteStrings, ends: I64
    ) -> None:
        self._table, self._keys, self._values = table, keys, values
        is_long = values.lengths > _PLAIN_ENTRY
        tails = np.where(is_long, _byte_at(values, 0), values.lengths)
        at = np.where((tails <= 1) & (_byte_at(values, 1) == _VERSION), 3, 1)
        if table.is_common_handle:
            in_value = is_long & (_byte_at(values, at) == _HANDLE)
            first = at + 3
            sizes = 256 * _byte_at(values, at + 1).astype(np.int64) + _byte_at(values, at + 2)
            at = np.where(in_value, first + sizes, at)
            in_key = ends
        else:
            in_value = tails >= _ID_SIZE
            first, sizes = values.lengths - tails, np.full(len(values), _ID_SIZE)
            in_key = keys.lengths - _ID_SIZE
        is_cut = np.where(
            in_value,
            (first < 0) | (first + sizes > values.lengths),
            (in_key <= INDEX_SIZE) | (in_key < ends) | (in_key >= keys.lengths),
        )
        table_ids = keys.trimmed(1, 0)
        if index.is_global:
            is_cut |= (_byte_at(values, at) != _PARTITION) | (at + _ID_SIZE >= values.lengths)
            table_ids = substrings(values, at + 1, values.lengths)
            at = at + 1 + _ID_SIZE
        if is_cut.any():
            raise DamagedRowError(int(is_cut.argmax()), "the entry has no valid handle")
        self._in_key, self._in_value = in_key, substrings(values, first, first + sizes)
        self._options_end, self._restored_at = values.lengths - tails, at
        self.is_distinct: Mask = in_value
        """Marks the entries whose handle is in the value, so that their key is unique."""
        self.table_ids = substrings(table_ids, 0, np.full(len(keys), _ID_SIZE))
        """The encoded ID of each row's table or partition."""

    def handles(self) -> ByteStrings:
        """Return the handle of each entry's row, encoded as in the row's key."""
        places = np.flatnonzero(self.is_distinct)
        stored = self._in_value.take(places)
        if len(places) and not self._table.is_common_handle:
            stored = concatenated(stored)
            stored.data[stored.starts] ^= 0x80  # Only keys have the sign bit flipped.
        in_key = substrings(self._keys, self._in_key, self._keys.lengths)
        return replaced(in_key, [(places, stored)])

    def restored(self) -> tuple[I64, ByteStrings]:
        """Return the positions of the index entries that have restored data, and that data.

        Restored data is TiDB's copy, in row format 2, of values that the index key cannot
        reproduce.
        """
        values, at, ends = self._values, self._restored_at, self._options_end
        places = np.flatnonzero((at < ends) & (_byte_at(values, at) == _RESTORED))
        return places, substrings(values, at, ends).take(places)


def row_keys(table: Table, index: Index, keys: ByteStrings, values: ByteStrings) -> ByteStrings:
    """Return the row key that each index entry in a non-empty batch points to.

    Raise CorruptionError if an entry is malformed.
    """
    count = len(keys)
    ends = _after_datums(keys, len(index.columns) if table.is_common_handle else 0)
    try:
        found = IndexEntries(table, index, keys, values, ends)
    except DamagedRowError:
        raise CorruptionError(
            f"an entry of index {private(ascii(index.name.text))} has no valid handle"
        ) from None
    return concatenated(
        repeated(b"t", count), found.table_ids, repeated(b"_r", count), found.handles()
    )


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
