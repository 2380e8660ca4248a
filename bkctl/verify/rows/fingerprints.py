"""Compute for each row the fingerprint that its index entry must have, and that of each entry.

A fingerprint is a hash of the partition, the handle and the indexed values. Data that does not
decode raises DamagedRowError.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import I64, SLACK, U64, ByteStrings, Mask, gather
from bkctl.tidb.row.cells import Cells, DamagedRowError
from bkctl.tidb.row.datum_reader import DatumReader
from bkctl.tidb.row.datums import decimal_size
from bkctl.tidb.row.decode import StoredRows
from bkctl.tidb.row.handles import Handles
from bkctl.tidb.row.index_entries import IndexEntries
from bkctl.tidb.schema.table_info import Column, Table
from bkctl.tidb.tablecodec import INDEX_SIZE, RECORD_SIZE
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.decode_column import TEXTS, decode_integers, signed, unsigned
from bkctl.tidb.values.table_decoder import ColumnCells, TableRows
from bkctl.verify.rows import value_hashes as hashing
from bkctl.verify.rows.counters import HANDLE, Counter
from bkctl.verify.rows.tables import CheckedIndex, CheckedTable, indexed_columns

_SIGN_BIT = np.uint64(1 << 63)
_ODD, _OTHER_ODD = np.uint64(0x9E3779B97F4A7C15), np.uint64(0xD1B54A32D192ED03)
_INT_HANDLE = 9
_PARTITION_ID = 9

_INTEGERS = (
    kinds.INTEGER_TYPES | kinds.MOMENTS | {kinds.YEAR, kinds.TIME, kinds.ENUM, kinds.SET, kinds.BIT}
)
_IS_INTEGER_SIZE = np.isin(np.arange(10), (1, 2, 4, 8))
_DIGIT_BYTES = np.array([decimal_size(digits, 0) for digits in range(256)])
# By type code, the size of a JSON value. 0: it has a length, and -1: there is no such type.
_JSON_SIZES = np.array([-1, 0, -1, 0, 2, -1, -1, -1, -1, 9, 9, 9, 0, 0, 9, 9, 9, 13, -1])
_JSON_OBJECT, _JSON_ARRAY = 1, 3


class Rows:
    """A non-empty batch of a table's rows; `targets` has a hash of each one's key."""

    def __init__(self, table: Table, keys: ByteStrings, values: ByteStrings) -> None:
        self.keys, self._table = keys, table
        handles = keys.trimmed(RECORD_SIZE, 0)
        self._handles, self._rows = Handles(table, handles), TableRows(table, handles, values)
        self._cells: dict[int, ColumnCells] = {}
        if not table.is_common_handle:
            self._row_ids = self._handles.numbers
        self.targets = _targets(keys, 1, handles)

    def check_columns(self) -> None:
        """Decode every stored column."""
        for column in self._table.columns:
            if not column.is_virtual:
                cells = self._cells.get(column.id) or self._rows.cells(column)
                check_values(column, cells.values, cells.is_null)

    def fingerprints(self, checked: CheckedIndex) -> U64:
        """Return for each row the hash that its entry in the index `checked` must have."""
        state = self.targets
        columns = indexed_columns(self._table, checked.index)
        for column, part in zip(columns, checked.index.columns, strict=True):
            if column.id not in checked.ignored:
                cells = self._of(column)
                values = _with_slack(hashing.prefixes(column, cells.values, part.length))
                hashes = hashing.value_hashes(column, values)
                if _compares_spaces(column, part.length):
                    hashes += hashing.trailing_spaces(values).view(np.uint64) * _ODD
                state = _extended(state, hashes, cells.is_null)
        return state

    def highest(self, counter: Counter) -> int:
        """Return the greatest value in the rows that the counter could have allocated."""
        if counter.column_id == HANDLE:
            numbers: I64 | U64 = signed(_with_slack(self._row_ids))
        else:
            column = next(each for each in self._table.columns if each.id == counter.column_id)
            numbers = decode_integers(column, self._of(column).values)
        return int((numbers[numbers > 0].view(np.uint64) & np.uint64(counter.mask)).max(initial=0))

    def _of(self, column: Column) -> ColumnCells:
        if column.id not in self._cells:
            cells = self._rows.cells(column)
            self._cells[column.id] = ColumnCells(_with_slack(cells.values), cells.is_null)
        return self._cells[column.id]


class IndexBatch:
    """A non-empty batch of an index's entries.

    - `targets`: a hash of the key of each entry's row, as in `Rows`.
    - `current`: selects all but the entries that a global index keeps of removed partitions.
    """

    def __init__(
        self, table: CheckedTable, checked: CheckedIndex, keys: ByteStrings, values: ByteStrings
    ) -> None:
        self.keys, self._table, self._checked = keys, table.model, checked
        index, places = checked.index, np.arange(len(keys))
        reader, at, datums = DatumReader(keys), keys.starts + INDEX_SIZE, []
        for _ in index.columns:
            starts, sizes, at = reader.read(places, at)
            datums.append((starts, sizes))
        self._values = [
            ColumnCells(ByteStrings(reader.data, starts, np.maximum(sizes, 0)), sizes < 0)
            for starts, sizes in datums
        ]
        self._parts = IndexEntries(table.model, index, keys, values, at - keys.starts)
        self._check_form(reader.ends - at)
        self._handles = self._parts.handles()
        self.targets = _targets(self._parts.table_ids, 0, self._handles)
        self.current: Mask | slice = slice(None)
        if index.is_global:
            ids = (self._parts.table_ids.words(0, ">") ^ _SIGN_BIT).view(np.int64)
            self.current = np.isin(ids, table.row_ids)

    def row_key(self, number: int) -> bytes:
        """Return the key of the row that an entry points to."""
        return b"t" + self._parts.table_ids[number] + b"_r" + self._handles[number]

    def fingerprints(self) -> U64:
        """Return a hash of each index entry's partition, handle and indexed values."""
        index, state = self._checked.index, self.targets
        places, data = self._parts.restored()
        with _among(places):
            restored = StoredRows(data)
        columns = indexed_columns(self._table, index)
        for column, part, cells in zip(columns, index.columns, self._values, strict=True):
            if column.id in self._checked.ignored:
                continue
            own, values = places, data
            if len(places):
                with _among(places):
                    own, values = _present(places, restored.cells(column.id))
            hashes = self._hashes(column, part.length, cells.values, own, values)
            state = _extended(state, hashes, cells.is_null)
        return state

    def _hashes(
        self, column: Column, length: int, in_key: ByteStrings, own: I64, restored: ByteStrings
    ) -> U64:
        """Return a hash of each index entry's value of `column`, to compare with the row's value.

        `in_key` has the values from the index keys. `restored` has TiDB's restored data, only for
        the entries at the positions `own`. `length` is the index's prefix length, or -1.
        """
        if hashing.has_sort_key(column):
            # For a column of the primary key, the restored data can exceed the index's prefix.
            restored = hashing.prefixes(column, restored, length)
            return hashing.value_hashes(column, replaced(in_key, [(own, restored)]))
        hashes, has_counts = hashing.value_hashes(column, in_key), _has_space_counts(self._table)
        with _among(own):
            if len(own) and not (has_counts and column.type.kind in TEXTS):
                # Queries read the copy in the value, and search by the one in the key.
                hashes[own] += (hashing.value_hashes(column, restored) - hashes[own]) * _OTHER_ODD
            if _compares_spaces(column, length):
                spaces = hashing.trailing_spaces(in_key).view(np.uint64)
                if len(own):
                    spaces[own] += (
                        unsigned(restored)
                        if has_counts
                        else hashing.trailing_spaces(restored).view(np.uint64)
                    )
                hashes += spaces * _ODD
        return hashes

    def _check_form(self, rest: I64) -> None:
        """Raise DamagedRowError if an index entry stores its row handle in the wrong place.

        The handle belongs in the value if the index is unique and no indexed column is NULL, and
        otherwise in the key. `rest` has the number of bytes after the indexed columns in each key.
        In a global index of version 1, a handle in the key follows the value's partition ID.
        """
        index, is_distinct = self._checked.index, self._parts.is_distinct
        must_be = np.full(len(rest), index.is_unique)
        for cells in self._values:
            must_be &= ~cells.is_null
        is_wrong = (is_distinct != must_be) | (is_distinct & (rest > 0))
        if index.global_index_version:
            at = self.keys.starts + (self.keys.lengths - _INT_HANDLE - 8).clip(0)
            in_key = gather(self.keys.data, at, 8).view(">u8").ravel()
            is_other = in_key != self._parts.table_ids.words(0, ">")
            is_wrong |= ~is_distinct & (is_other | (rest != _PARTITION_ID + _INT_HANDLE))
        elif not self._table.is_common_handle:
            is_wrong |= ~is_distinct & (rest != _INT_HANDLE)
        if is_wrong.any():
            raise DamagedRowError(
                int(is_wrong.argmax()), "the entry does not have its index's form"
            )


def _has_space_counts(table: Table) -> bool:
    """Return whether the table's index values store only a trailing-space count per `_bin` string.

    Otherwise, TiDB's restored data in an index value has the entire string.
    """
    return table.is_common_handle and table.common_handle_version == 1


def _compares_spaces(column: Column, length: int) -> bool:
    # Queries never read a prefix's spaces, and entries need not have them: MODIFY COLUMN turns TEXT
    # into VARCHAR without rewriting its entries, and a primary key can have a longer prefix.
    return hashing.keeps_spaces(column) and length < 0


def _targets(ids: ByteStrings, at: int, handles: ByteStrings) -> U64:
    return hashing.mixed(hashing.string_hashes(handles) + ids.words(at, ">") * _ODD)


def _extended(state: U64, hashes: U64, is_null: Mask) -> U64:
    return hashing.mixed(state * _ODD + np.where(is_null, hashing.NULL, hashes))


def _present(places: I64, cells: Cells) -> tuple[I64, ByteStrings]:
    has_value = ~(cells.is_missing | cells.is_null)
    return places[has_value], cells.values.take(has_value)


def _with_slack(values: ByteStrings) -> ByteStrings:
    """Return `values`, copied if necessary so that the buffer has 8 bytes after the last string."""
    if int((values.starts + values.lengths).max(initial=0)) + 8 <= len(values.data):
        return values
    return ByteStrings(np.concatenate((values.data, SLACK)), values.starts, values.lengths)


@contextmanager
def _among(places: I64) -> Iterator[None]:
    """Renumber the row in a DamagedRowError from a `with` block that handles a subset of a batch.

    `places` has the subset's positions in the batch, so row `n` becomes row `places[n]`.
    """
    try:
        yield
    except DamagedRowError as e:
        raise DamagedRowError(int(places[e.row]), str(e)) from None


def check_values(column: Column, values: ByteStrings, is_null: Mask) -> None:
    """Raise DamagedRowError for a value whose size or header does not fit the column's type.

    The buffer must extend at least 16 bytes beyond the last value.
    """
    kind, lengths = column.type.kind, values.lengths
    if kind in _INTEGERS:
        is_valid = _IS_INTEGER_SIZE.take(lengths, mode="clip")
    elif kind in kinds.REALS:
        is_valid = lengths == 8
    elif kind == kinds.DECIMAL:
        precision, scale = _byte_at(values, 0), _byte_at(values, 1)
        sizes = 2 + _DIGIT_BYTES[precision - scale] + _DIGIT_BYTES[scale]
        is_valid = (scale <= precision) & (lengths == sizes)
    elif kind == kinds.JSON:
        codes = _byte_at(values, 0)
        is_nested = (codes == _JSON_OBJECT) | (codes == _JSON_ARRAY)
        sizes = np.where(is_nested, 1 + _word_at(values, 5), _JSON_SIZES.take(codes, mode="clip"))
        # TiDB has stored empty values in NOT NULL columns, and shows them as JSON's null.
        is_valid = (lengths == sizes) | (sizes == 0) | (lengths == 0) | (codes == 0)
    elif kind == kinds.VECTOR:
        is_valid = lengths == 4 + 4 * _word_at(values, 0)
    else:
        return
    if not (is_valid := is_valid | is_null).all():
        raise DamagedRowError(int(is_valid.argmin()), "a value does not have its column's type")


def _byte_at(values: ByteStrings, at: int) -> I64:
    return values.data.take(values.starts + at, mode="clip").astype(np.int64)


def _word_at(values: ByteStrings, at: int) -> I64:
    return gather(values.data, values.starts + at, 4).view("<u4").ravel().astype(np.int64)
