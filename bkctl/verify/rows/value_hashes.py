"""Hash column values, so that a row's value and its form in an index entry get the same number.

    type                        compared
    integers, times, ENUM, …    the 64-bit number, which rows store in 1 to 8 bytes
    FLOAT, DOUBLE               the number, at the column's precision
    DECIMAL                     the digits, at the column's precision and scale
    binary strings              the bytes
    `_bin` collations           the bytes without trailing spaces; of a VARCHAR also their number
    other collations            the string in the entry's restored data, or in its key without any

The rules hold whether or not new collations are enabled. Source: TiDB's tablecodec, codec and
collate packages.
"""

from __future__ import annotations

import re
from decimal import Decimal, InvalidOperation

import numpy as np

from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import I64, U64, ByteStrings, by_length, gather
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.tidb.row.datums import decimal_size
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.encode_value import decimal

NULL = np.uint64(0x6A09E667F3BCC909)

_PADDED = frozenset({"ascii_bin", "latin1_bin", "utf8_bin", "utf8mb4_bin"})
_EXACT = frozenset({"binary", "utf8mb4_0900_bin"})
_VARCHARS = frozenset({15, 253})
_SHORT, _SPACE, _UTF8_BYTES = 64, 0x20, 4
_INVALID = re.compile("[\udc80-\udcff]")
_STRINGS = KeySum()


def mixed(numbers: U64) -> U64:
    """Scramble numbers, so that each bit of the result depends on all of their bits."""
    numbers = (numbers ^ numbers >> np.uint64(31)) * np.uint64(0xBF58476D1CE4E5B9)
    numbers ^= numbers >> np.uint64(29)
    numbers *= np.uint64(0x94D049BB133111EB)
    numbers ^= numbers >> np.uint64(32)
    return numbers


def string_hashes(strings: ByteStrings) -> U64:
    """Return a hash of each string that does not depend on the other strings of the batch."""
    if strings.width is not None or int(strings.lengths.max(initial=0)) <= _SHORT:
        return np.array(_STRINGS.numbers(strings))
    # One long string must not make the others as wide.
    hashes = np.zeros(len(strings), np.uint64)
    for index, _, _ in by_length(strings):
        hashes[index] = _STRINGS.numbers(strings.take(index))
    return hashes


def has_sort_key(column: Column) -> bool:
    """Return whether index keys store the column as collation weights, if new collations are on."""
    return column.type.kind in kinds.TEXTS and not (is_padded(column) or _is_exact(column))


def is_padded(column: Column) -> bool:
    """Return whether index keys have the column's bytes, but may lack its trailing spaces."""
    return column.type.kind in kinds.TEXTS and column.type.collation in _PADDED


def keeps_spaces(column: Column) -> bool:
    """Return whether index entries preserve trailing spaces that the column's collation ignores.

    This holds for VARCHAR with a padding `_bin` collation. The spaces are in the key or the value.
    """
    return is_padded(column) and column.type.kind in _VARCHARS


def _is_exact(column: Column) -> bool:
    return column.type.collation in _EXACT or column.type.charset == "binary"


def value_hashes(column: Column, values: ByteStrings) -> U64:
    """Return a 64-bit hash of each column value; `values` are in TiDB's row format 2.

    Trailing spaces are ignored if the column has a padding `_bin` collation.
    """
    kind = column.type.kind
    if kind in kinds.INTEGER_TYPES or kind == kinds.YEAR:
        return kinds.decode_integers(column, values).view(np.uint64)
    if kind == kinds.TIME:
        return kinds.signed(values).view(np.uint64)
    if kind in kinds.MOMENTS or kind in (kinds.ENUM, kinds.SET, kinds.BIT):
        return kinds.unsigned(values)
    if kind in kinds.REALS:
        numbers = kinds.reals(values)
        if kind == kinds.FLOAT:
            with np.errstate(over="ignore"):
                numbers = numbers.astype(np.float32).astype(np.float64)
        # The addition turns -0 into 0.
        return (numbers + 0.0).view(np.uint64)
    if kind == kinds.DECIMAL:
        return _decimal_hashes(column, values)
    if is_padded(column):
        values = ByteStrings(values.data, values.starts, values.lengths - trailing_spaces(values))
    return string_hashes(values)


def trailing_spaces(values: ByteStrings) -> I64:
    """Return the number of spaces at the end of each string."""
    lengths, rows = values.lengths.copy(), np.flatnonzero(values.lengths)
    while len(rows):
        lasts = values.starts[rows] + lengths[rows] - 1
        is_space = values.data[lasts] == _SPACE
        rows = rows[is_space]
        lengths[rows] -= 1
        rows = rows[lengths[rows] > 0]
    spaces: I64 = values.lengths - lengths
    return spaces


def prefixes(column: Column, values: ByteStrings, length: int) -> ByteStrings:
    """Cut strings to the prefix `length` of an index: in characters, or -1 for none."""
    if length < 0 or column.type.kind not in kinds.TEXTS:
        return values
    cut = ByteStrings(values.data, values.starts, np.minimum(values.lengths, length))
    long = np.flatnonzero(values.lengths > length)
    if column.type.charset in ("binary", "ascii") or not len(long):
        return cut
    wide = long[gather(values.data, values.starts[long], length).max(axis=1, initial=0) > 0x7F]
    sizes = np.minimum(values.lengths[wide], _UTF8_BYTES * (length + 1))
    heads = ByteStrings(values.data, values.starts[wide], sizes).tolist()
    return replaced(cut, [(wide, ByteStrings.of([_characters(each, length) for each in heads]))])


def _characters(value: bytes, count: int) -> bytes:
    """Truncate to a number of characters. As in TiDB, truncation also replaces invalid bytes."""
    text = value.decode(errors="surrogateescape")
    return value if len(text) <= count else _INVALID.sub("\ufffd", text[:count]).encode()


def _decimal_hashes(column: Column, values: ByteStrings) -> U64:
    precision, scale = column.type.length, max(column.type.decimals, 0)
    if not max(scale, 1) <= precision <= 0xFF:
        return string_hashes(_as_decimals(values, np.flatnonzero(values.lengths), 65, 30))
    rows = np.flatnonzero(values.lengths)
    firsts = values.data[values.starts[rows]]
    is_other = (values.lengths[rows] != 2 + decimal_size(precision, scale)) | (firsts != precision)
    is_other |= values.data.take(values.starts[rows] + 1, mode="clip") != scale
    hashes = string_hashes(_as_decimals(values, rows[is_other], precision, scale))
    zero = decimal(Decimal(0), precision, scale).format_2
    positive, negative = string_hashes(
        ByteStrings.of([zero, zero[:2] + bytes(each ^ 0xFF for each in zero[2:])])
    )
    hashes[hashes == negative] = positive
    return hashes


def _as_decimals(values: ByteStrings, rows: I64, precision: int, scale: int) -> ByteStrings:
    """Re-encode the DECIMALs at the positions `rows` with this precision and scale, if they fit."""
    if not len(rows):
        return values
    converted = []
    for text in kinds.decimal_texts(values).take(rows).tolist():
        try:
            converted.append(decimal(Decimal(text.decode()), precision, scale).format_2)
        except InvalidOperation:
            converted.append(text)
    return replaced(values, [(rows, ByteStrings.of(converted))])
