"""The checksums by which `load.sh` notices that a server has changed a value without an error.

That can happen in a lenient SQL mode, and in a stored generated column. Each checksum is the sum of
the values' CRC-32s. Of floats, JSON and vectors, whose text differs between servers and which no
SQL mode adjusts, only NULL counts.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable

from bkctl.export.model.row_batch import RowBatch
from bkctl.tidb.rewrite.write_rules import WriteRules, exact_value
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values import decode_column as kinds

_MODULUS = (1 << 31) - 1
_IS_PRESENT = 1 << 63
_NUMBERED = frozenset({kinds.ENUM, kinds.BIT})
_OPAQUE = kinds.REALS | {kinds.JSON, kinds.VECTOR}


def needs_sums(rules: WriteRules, file_format: str) -> bool:
    """Return whether a load can change a table's values without an error or a warning."""
    if file_format != "sql":
        return file_format == "csv" and bool(rules.zoned_columns)
    has_enum = any(each.type.kind == kinds.ENUM for each in rules.written)
    return has_enum or rules.needs_lenient_mode or rules.needs_zone


def sums_of(rules: WriteRules, rows: RowBatch) -> int:
    """Return the checksums of the written and of the generated values, in one nonzero number."""
    return _packed(*(sum(_sum_of(each, rows) for each in own) for own in _columns(rules)))


def added(sums: Iterable[int]) -> int:
    """Combine results of `sums_of`."""
    return _packed(*map(sum, zip((0, 0), *map(unpacked, sums), strict=True)))


def unpacked(sums: int) -> tuple[int, int]:
    """Return the two checksums, as `sum_expressions` computes them."""
    return divmod(sums & ~_IS_PRESENT, 1 << 32)


def sum_expressions(rules: WriteRules) -> list[str]:
    """Return the SQL aggregates for the two checksums, for a session in UTC."""
    terms = (" + ".join(map(_term, own)) or "0" for own in _columns(rules))
    return [f"IFNULL(SUM({each}), 0) % {_MODULUS}" for each in terms]


def _packed(written: int, generated: int) -> int:
    return _IS_PRESENT | written % _MODULUS << 32 | generated % _MODULUS


def _columns(rules: WriteRules) -> tuple[list[Column], list[Column]]:
    generated = (each for each in rules.columns.values() if each.generated_expr_string)
    return rules.written, [each for each in generated if each.generated_stored]


def _sum_of(column: Column, rows: RowBatch) -> int:
    cells, kind = rows.cells(column), column.type.kind
    present = ~cells.is_null
    if kind in _OPAQUE:
        return int(present.sum())
    if kind in _NUMBERED or kind == kinds.YEAR:
        texts = [b"%d" % each for each in kinds.unsigned(cells.values)[present].tolist()]
    else:
        texts = kinds.texts(column, cells.values).take(present).tolist()
    if _has_fraction(column):  # A stored value can have another scale than its column.
        texts = [each.rstrip(b"0") if b"." in each else each + b"." for each in texts]
    return len(texts) + sum(map(zlib.crc32, texts))


def _has_fraction(column: Column) -> bool:
    return column.type.kind == kinds.DECIMAL and column.type.decimals > 0


def _term(column: Column) -> str:
    name, kind = quoted(column.name.text), column.type.kind
    if kind in _OPAQUE:
        return f"({name} IS NOT NULL)"
    if kind in _NUMBERED:
        name = f"CAST({name} AS UNSIGNED)"
    elif kind == kinds.SET:  # TiDB cannot cast 64 members to a number.
        name = f"CONVERT({name} USING utf8mb4)"
    elif _has_fraction(column):
        name = f"TRIM(TRAILING '0' FROM {name} + 0)"
    elif kind in kinds.NUMBERS:
        name += " + 0"  # without ZEROFILL
    return f"IFNULL(CRC32({exact_value(column, name)}) + 1, 0)"
