"""Converts TiDB columns to Arrow arrays, choosing a type that holds the column's values.

Some values do not fit the natural type: invalid dates such as 0000-00-00, strings that are not
UTF-8, and negative numbers that a type change left in an unsigned column. Such a column is widened
(`wide`) in all files of its table: dates become text, text becomes bytes, and integers get 64 bits.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.errors import BkctlError
from bkctl.export.model.row_batch import RowBatch
from bkctl.tidb.schema.table_info import UNSIGNED, Column
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import ColumnCells

_BINARY = "binary"
_MOST_INT64_DIGITS, _MOST_128_DIGITS = 18, 38
_DECIMAL_LENGTH = 10
_ARROW_INTEGERS = {
    kinds.TINY: (pa.int8(), pa.uint8()),
    kinds.SHORT: (pa.int16(), pa.uint16()),
    kinds.INT24: (pa.int32(), pa.uint32()),
    kinds.LONG: (pa.int32(), pa.uint32()),
    kinds.LONGLONG: (pa.int64(), pa.uint64()),
}
_DAY_MICROS = 86400 * 10**6


class TooNarrowError(BkctlError):
    """An error raised when column values do not fit the Arrow type chosen for their export.

    `column_ids` has the IDs of these columns.
    """

    def __init__(self, column_ids: Iterable[int]) -> None:
        self.column_ids = tuple(column_ids)
        super().__init__(
            f"the columns with IDs {self.column_ids} have values that do not fit their Arrow types"
        )


def to_arrow_arrays(
    rows: RowBatch, columns: Iterable[Column], wide: frozenset[int]
) -> list[pa.Array]:
    """Convert the columns of a batch of table rows to Arrow arrays.

    The columns whose IDs are in `wide` get a more permissive type, such as text for a date. Raise
    TooNarrowError with the IDs of any other columns whose values do not fit their type.
    """
    arrays, narrow = [], []
    for column in columns:
        try:
            arrays.append(array_of(column, rows.cells(column), is_wide=column.id in wide))
        except TooNarrowError:
            narrow.append(column.id)
    if narrow:
        raise TooNarrowError(narrow)
    return arrays


def type_of(column: Column, *, is_wide: bool = False) -> pa.DataType:
    """Return the Arrow type in which a TiDB column is exported.

    With `is_wide`, return the fallback type for unusual values: text for dates, bytes for text, and
    64 bits for integers.
    """
    kind = column.type.kind
    if kind in _ARROW_INTEGERS:
        if is_wide:
            return pa.int64()
        return _ARROW_INTEGERS[kind][bool(column.type.flags & UNSIGNED)]
    if kind == kinds.DECIMAL:
        precision = column.type.length if column.type.length > 0 else _DECIMAL_LENGTH
        decimal = pa.decimal128 if precision <= _MOST_128_DIGITS else pa.decimal256
        return decimal(precision, max(column.type.decimals, 0))
    if kind in kinds.MOMENTS:
        if is_wide:
            return pa.string()
        if kind == kinds.DATE:
            return pa.date32()
        return pa.timestamp("us", "UTC" if kind == kinds.TIMESTAMP else None)
    if kind == kinds.JSON:
        return pa.json_(pa.string())
    if kind == kinds.VECTOR:
        return pa.list_(pa.float32())
    simple = {kinds.YEAR: pa.int16(), kinds.FLOAT: pa.float32(), kinds.DOUBLE: pa.float64()}
    if kind in simple:
        return simple[kind]
    return pa.binary() if is_wide or is_bytes(column) else pa.string()


def is_bytes(column: Column) -> bool:
    """Return whether a column holds binary data (BIT or a binary string) rather than text."""
    kind = column.type
    return kind.kind == kinds.BIT or (kind.kind in kinds.TEXTS and kind.charset == _BINARY)


def array_of(column: Column, cells: ColumnCells, *, is_wide: bool = False) -> pa.Array:
    """Convert the values of a TiDB column to an Arrow array.

    Raise TooNarrowError if a value, such as the date 0000-00-00, does not fit the usual Arrow type.
    `is_wide` selects a fallback type that holds such values.
    """
    kind, values, is_null = column.type.kind, cells.values, cells.is_null
    wanted = type_of(column, is_wide=is_wide)
    mask = is_null if is_null.any() else None
    if kind in kinds.INTEGER_TYPES or kind == kinds.YEAR:
        try:
            return pa.array(kinds.decode_integers(column, values), mask=mask).cast(wanted)
        except pa.ArrowInvalid:
            raise TooNarrowError([column.id]) from None
    if kind in kinds.REALS:
        return pa.array(kinds.reals(values), mask=mask).cast(wanted)
    if kind in kinds.MOMENTS and not is_wide:
        found = kinds.moments(values)
        if not (found.is_real | is_null).all():
            raise TooNarrowError([column.id])
        if kind == kinds.DATE:
            return pa.array(found.days.astype(np.int32), pa.int32(), mask=mask).cast(wanted)
        micros = found.days * _DAY_MICROS + found.second * 10**6 + found.micros
        return pa.array(micros, pa.int64(), mask=mask).cast(wanted)
    if kind == kinds.DECIMAL:
        return _decimals(kinds.decimal_texts(values), is_null, wanted)
    if kind == kinds.VECTOR:
        vectors = zip(is_null.tolist(), _vectors(values), strict=True)
        return pa.array([None if has_none else vector for has_none, vector in vectors], wanted)
    formatted = kinds.texts(column, values)
    if kind == kinds.JSON:
        return pa.ExtensionArray.from_storage(wanted, binary_array(formatted, is_null, pa.string()))
    array = binary_array(formatted, is_null, wanted)
    if wanted == pa.string() and kind in kinds.TEXTS:
        try:
            array.validate(full=True)
        except pa.ArrowInvalid:
            raise TooNarrowError([column.id]) from None
    return array


def binary_array(strings: ByteStrings, is_null: Mask, kind: pa.DataType) -> pa.Array:
    """Convert the byte strings of one column to an Arrow array of the string or binary type `kind`.

    The strings that the boolean array `is_null` marks become NULL, and their bytes are not copied.
    """
    if is_null.any():
        lengths = np.where(is_null, 0, strings.lengths)
        strings = ByteStrings(strings.data, strings.starts, lengths)
    count = len(strings)
    ends = np.zeros(count + 1, np.int32)
    np.cumsum(strings.lengths, out=ends[1:])
    valid = pa.py_buffer(np.packbits(~is_null, bitorder="little")) if is_null.any() else None
    data = pa.py_buffer(strings.side_by_side())
    return pa.Array.from_buffers(kind, count, [valid, pa.py_buffer(ends), data])


def has_value_over(array: pa.Array, size: int) -> bool:
    """Return whether an Arrow array has a text or binary value of more than `size` bytes."""
    values = array.storage if isinstance(array, pa.ExtensionArray) else array
    if values.nbytes <= size or values.type not in (pa.string(), pa.binary()):
        return False
    return bool((pc.max(pc.binary_length(values)).as_py() or 0) > size)


def _decimals(formatted: ByteStrings, is_null: Mask, wanted: pa.DataType) -> pa.Array:
    texts = binary_array(formatted, is_null, pa.string())
    if wanted.precision > _MOST_INT64_DIGITS:
        return texts.cast(wanted)
    # The digits fit in an int64, and converting through it is several times faster.
    digits = pc.replace_substring(texts, ".", "") if wanted.scale else texts
    numbers: I64 = digits.cast(pa.int64()).fill_null(0).to_numpy()
    halves = np.stack((numbers, numbers >> 63), axis=1)
    return pa.Array.from_buffers(wanted, len(texts), [texts.buffers()[0], pa.py_buffer(halves)])


def _vectors(values: ByteStrings) -> list[np.ndarray[tuple[int], np.dtype[np.float32]]]:
    return [np.frombuffer(each, "<f4", offset=4 if each else 0) for each in values.tolist()]
