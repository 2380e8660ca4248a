"""Splits backup entries at table and index boundaries, because br requires separate files.

A "table part" is either the rows of one table or the entries of one index:

    data key      z | t a a a a a a a FF | a _ r ...                         rows of table a
                  z | t a a a a a a a FF | a _ i b b b b b FF | b b b ...    its index b

Keys are sorted, so all keys between two keys of the same part belong to that part.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

import numpy as np

from bkctl.codec.strings import U8, ByteStrings, gather
from bkctl.mvcc.entries.entry_batch import EntryBatch
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.tidb.tablecodec import TablePart, part_of

_TABLES, _TABLES_END = b"zt", b"zu"
_RECORD_HEAD, _INDEX_HEAD = 13, 22
# The minimum lengths of data keys with a timestamp: three groups, and two groups.
_INDEX_LENGTH, _RECORD_LENGTH = 1 + 3 * 9 + TS_SIZE, 1 + 2 * 9 + TS_SIZE
_FIRST_MARKER, _SECOND_MARKER, _THIRD_MARKER = 9, 18, 27
_FULL = 0xFF
# An index's id ends with the third byte of the third group.
_INDEX_REST = 0xFA
_T, _UNDERSCORE, _R, _I = b"t_ri"


def by_part(batch: EntryBatch) -> Iterator[tuple[TablePart | None, EntryBatch]]:
    """Split a batch of backup entries into groups that each belong to one TiDB table or index.

    Yield (table or index, entries) pairs in key order. The first element is None for keys outside
    any table.
    """
    for segment in batch.segments:
        bounds = [0, *_part_boundaries(segment.keys), len(segment)]
        for start, stop in pairwise(bounds):
            piece = EntryBatch()
            piece.add(segment if stop - start == len(segment) else segment.slice(start, stop))
            yield part_at(segment.keys[start]), piece


def part_at(data_key: bytes) -> TablePart | None:
    """Return the table or index that a versioned data key belongs to, or None if there is none."""
    if not _TABLES <= data_key < _TABLES_END:
        return None
    return part_of(decode_data_key(data_key[:-TS_SIZE]))


def _part_boundaries(keys: ByteStrings) -> list[int]:
    """Return the positions in the sorted `keys` at which another table or index starts."""
    first, last = keys[0], keys[len(keys) - 1]
    if last < _TABLES or first >= _TABLES_END:
        return []
    part = part_at(first)
    if part is not None and part == part_at(last):
        return []
    heads = _part_prefixes(keys)
    cuts: list[int] = (np.flatnonzero((heads[1:] != heads[:-1]).any(axis=1)) + 1).tolist()
    return cuts


def _part_prefixes(keys: ByteStrings) -> U8:
    """Return the prefix of each key that identifies its table or index, or zeros if it has none."""
    heads = np.zeros((len(keys), _INDEX_HEAD), np.uint8)
    long = np.flatnonzero(keys.lengths >= _RECORD_LENGTH)
    rows = gather(keys.data, keys.starts[long], _INDEX_HEAD)
    is_table = (rows[:, 1] == _T) & (rows[:, _FIRST_MARKER] == _FULL) & (rows[:, 11] == _UNDERSCORE)
    is_record = is_table & (rows[:, 12] == _R)
    is_index = is_table & (rows[:, 12] == _I) & (rows[:, _SECOND_MARKER] == _FULL)
    is_index &= keys.lengths[long] >= _INDEX_LENGTH
    at = np.flatnonzero(is_index)
    markers = keys.starts[long[at]] + _THIRD_MARKER
    is_index[at] = keys.data[markers] >= _INDEX_REST
    heads[long[is_record], :_RECORD_HEAD] = rows[is_record, :_RECORD_HEAD]
    heads[long[is_index]] = rows[is_index]
    return heads
