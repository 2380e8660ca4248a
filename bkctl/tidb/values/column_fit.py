"""Decides whether an old value fits a column that MODIFY COLUMN has changed under the same ID.

TiDB keeps a column's ID if it need not rewrite the rows. These changes can exclude old values:

    all releases   NOT NULL; between TEXT and CHAR or VARCHAR; FLOAT or DOUBLE gets decimals
    after 8.5.3    a smaller integer type, a shorter CHAR or VARCHAR, and VARCHAR to CHAR

TiDB checks at most the rows of that moment. The changes after 8.5.3 also replace the column's
`origin_default`, which is the value of the rows that do not store the column.

Source: TiDB's ddl and table packages.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from bkctl.tidb.schema.table_info import (
    BECOMES_NOT_NULL,
    NOT_NULL,
    UNSIGNED,
    Column,
    FieldType,
)
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import TableRows

_CHAR, _BLOBS = 254, range(249, 253)
_LONGEST_CHARACTER = 4


def is_narrowed(old: Column, new: Column) -> bool:
    """Return whether the column `old` can have a value that does not fit its later form `new`."""
    if _rejects_null(new) and not old.has(NOT_NULL):
        return True
    return any(_is_narrower(each, old.type) for each in _types(new))


def fits(value: bytes | None, column: Column) -> bool:
    """Return whether TiDB stores a value in a column unchanged.

    `value` is the text that SQL shows, or None for NULL. It must be from a column with the same ID.
    """
    if value is None:
        return not _rejects_null(column)
    return all(_holds(each, value) for each in _types(column))


def may_be_misread(old: Column, new: Column) -> bool:
    """Return whether a stored row can show another value in the column `new` than in `old`."""
    return has_other_default(old, new) or loses_top_bit(old, new)


def has_other_default(old: Column, new: Column) -> bool:
    """Return whether the rows that do not store a column show another value in `new` than `old`."""
    can_narrow = old.type.kind in kinds.INTEGER_TYPES | kinds.TEXTS
    return can_narrow and old.origin_default != new.origin_default


def loses_top_bit(old: Column, new: Column) -> bool:
    """Return whether the column `new` shows the numbers of `old` from 2**63 on as negative."""
    return old.has(UNSIGNED) and old.type.kind == kinds.LONGLONG != new.type.kind


def shown_values(column: Column, rows: TableRows) -> list[bytes | None]:
    """Return a column's values as SQL shows them, with None for NULL."""
    cells = rows.cells(column)
    found = zip(kinds.texts(column, cells.values).tolist(), cells.is_null.tolist(), strict=True)
    return [None if is_null else text for text, is_null in found]


def _rejects_null(column: Column) -> bool:
    return column.has(NOT_NULL | BECOMES_NOT_NULL)


def _types(column: Column) -> Iterator[FieldType]:
    """Yield the types that a written value must fit, which are two while MODIFY COLUMN runs."""
    yield column.type
    if column.changing_type is not None:
        yield column.changing_type


def _counts_bytes(kind: FieldType) -> bool:
    return kind.kind in _BLOBS or kind.charset == "binary"


def _is_narrower(new: FieldType, old: FieldType) -> bool:
    if new.kind in kinds.INTEGER_TYPES:
        has_other_sign = bool((new.flags ^ old.flags) & UNSIGNED)
        return has_other_sign or kinds.INTEGER_BITS[new.kind] < kinds.INTEGER_BITS.get(old.kind, 0)
    if new.kind in kinds.REALS:
        return new.decimals >= 0 and (new.length, new.decimals) != (old.length, old.decimals)
    if new.kind not in kinds.TEXTS:
        return False
    if new.kind == _CHAR and (old.kind != _CHAR or _counts_bytes(new) != _counts_bytes(old)):
        return True
    size = _LONGEST_CHARACTER if _counts_bytes(new) and not _counts_bytes(old) else 1
    return 0 <= new.length < old.length * size


def _holds(kind: FieldType, value: bytes) -> bool:
    if bits := kinds.INTEGER_BITS.get(kind.kind):
        lowest = 0 if kind.flags & UNSIGNED else -(1 << bits - 1)
        return lowest <= int(value) < lowest + (1 << bits)
    if kind.kind in kinds.REALS and kind.decimals >= 0:
        number, stored = float(value), np.float32 if kind.kind == kinds.FLOAT else np.float64
        is_in_range = abs(number) <= 10.0 ** (kind.length - kind.decimals) - 10.0**-kind.decimals
        return is_in_range and bool(stored(round(number, kind.decimals)) == stored(number))
    if kind.kind not in kinds.TEXTS or kind.length < 0:
        return True
    if kind.kind == _CHAR and kind.charset == "binary":  # BINARY pads with zero bytes.
        return len(value) == kind.length
    if kind.kind == _CHAR and value.endswith(b" "):  # CHAR drops trailing spaces.
        return False
    if len(value) <= kind.length:
        return True
    return not _counts_bytes(kind) and len(value.decode(errors="surrogateescape")) <= kind.length
