"""Check that the stored values of a column have the form that its type requires."""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, ByteStrings, Mask, gather
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.tidb.row.datums import decimal_size
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values import decode_column as kinds

_INTEGERS = (
    kinds.INTEGER_TYPES | kinds.MOMENTS | {kinds.YEAR, kinds.TIME, kinds.ENUM, kinds.SET, kinds.BIT}
)
_IS_INTEGER_SIZE = np.isin(np.arange(10), (1, 2, 4, 8))
_DIGIT_BYTES = np.array([decimal_size(digits, 0) for digits in range(256)])
# By type code, the size of a JSON value. 0: it has a length, and -1: there is no such type.
_JSON_SIZES = np.array([-1, 0, -1, 0, 2, -1, -1, -1, -1, 9, 9, 9, 0, 0, 9, 9, 9, 13, -1])
_JSON_OBJECT, _JSON_ARRAY = 1, 3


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
