"""Writes column values as SQL literals that TiDB stores and compares exactly, and reads them."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.export.formats.sql_literals import holds_unchecked_bytes, json_wrapper
from bkctl.tidb.rewrite.write_rules import FROM_UTC
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.ddl import string_literal
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.json_column import json_texts
from bkctl.tidb.values.json_text import json_for_loading
from bkctl.tidb.values.table_decoder import ColumnCells

NULL = "NULL"
INVALID_ENUM = "0"
"""The error value of an ENUM, which a session can write only without a strict SQL mode."""
OLD_TYPE = " /* in the old type */"
"""The end of a literal whose value in the column's present type is unknown."""
_ESCAPE = re.compile(r"''|\\.")
_UNESCAPED = {string_literal(each)[1:-1]: each for each in "\\'\0\n\r"}


def literals(column: Column, cells: ColumnCells) -> list[str]:
    """Return the literal of each value of a column. A literal has no control characters."""
    found = _literals(column, cells.values)
    for row in np.flatnonzero(cells.is_null).tolist():
        found[row] = NULL
    return found


def value_of(literal: str) -> bytes | None:
    """Return the text of a number's literal, the bytes of a string's, or None for NULL."""
    if literal.startswith("'"):
        return _ESCAPE.sub(lambda found: _UNESCAPED[found[0]], literal[1:-1]).encode()
    if literal.startswith(("x'", "_utf8mb4 x'")):
        return bytes.fromhex(literal.split("'")[1])
    return None if literal == NULL else literal.encode()


def for_any_zone(column: Column, literal: str) -> str:
    """Return an expression that has a literal's value in every time zone, not only in UTC."""
    if column.type.kind != kinds.TIMESTAMP or literal == NULL or literal.startswith("'0000"):
        return literal
    return literal if literal.endswith(OLD_TYPE) else literal.join(FROM_UTC)


def for_utc(value: str) -> str:
    """Strip the time zone conversion that `for_any_zone` added, and return the UTC literal."""
    return value.removeprefix(FROM_UTC[0]).removesuffix(FROM_UTC[1])


def bytes_literal(value: bytes, *, is_ascii_only: bool = False) -> str:
    """Return a string literal for text, and a hexadecimal literal for anything else."""
    try:
        return _text_literal(value.decode("ascii" if is_ascii_only else "utf-8"))
    except UnicodeDecodeError:
        return _hex_literal(value)


def _literals(column: Column, values: ByteStrings) -> list[str]:
    kind = column.type.kind
    if kind in kinds.REALS:
        numbers = kinds.reals(values)
        exact = numbers.astype(np.float32) if kind == kinds.FLOAT else numbers
        # Without an exponent, the literal would be a DECIMAL.
        return [text if "e" in text else f"{text}e0" for text in map(repr, exact.tolist())]
    if kind == kinds.BIT or (
        kind in (kinds.ENUM, kinds.SET) and "" in (column.type.elements or ())
    ):
        return list(map(str, kinds.unsigned(values).tolist()))
    if kind == kinds.JSON:
        # The versions of a row mostly have the same document.
        documents, known = values.tolist(), dict[bytes, str]()
        distinct = list(dict.fromkeys(documents))
        found = json_texts(ByteStrings.of(distinct), is_untyped=True, has_points=True)
        for stored, shown in zip(distinct, found.texts.tolist(), strict=True):
            if shown:
                known[stored] = _as_json(shown.decode())
        for row, stored in enumerate(documents):
            if stored not in known:
                known[stored] = _json_literal(row, stored)
        return [known[each] for each in documents]
    texts = kinds.texts(column, values).tolist()
    if kind == kinds.ENUM:
        return [INVALID_ENUM if each == "''" else each for each in _bytes_literals(texts)]
    if kind in kinds.NUMBERS:
        return list(map(bytes.decode, texts))
    if kind in kinds.TEXTS and column.type.charset == "binary":
        return list(map(_hex_literal, texts))
    return _bytes_literals(texts, is_ascii_only=holds_unchecked_bytes(column))


def _bytes_literals(values: Sequence[bytes], *, is_ascii_only: bool = False) -> list[str]:
    """Return the `bytes_literal` of each value, and escape all printable text in one pass."""
    # A value that has the separator is left empty here. Invalid bytes become unprintable.
    joined = b"\1".join([b"" if 1 in each else each for each in values])
    text = joined.decode("ascii" if is_ascii_only else "utf-8", "surrogateescape")
    found = string_literal(text).replace("\1", "'\1'").split("\1")
    return [
        one if one.isprintable() and one != "''" else bytes_literal(e, is_ascii_only=is_ascii_only)
        for one, e in zip(found, values, strict=False)
    ]


def _hex_literal(value: bytes) -> str:
    return f"x'{value.hex()}'"


def _text_literal(text: str) -> str:
    literal = string_literal(text)
    return literal if literal.isprintable() else f"_utf8mb4 {_hex_literal(text.encode())}"


def _json_literal(row: int, stored: bytes) -> str:
    try:
        text, typed = json_for_loading(stored) if stored else ("", [])
    except CorruptionError as e:
        raise DamagedRowError(row, str(e)) from None
    before, after = json_wrapper(typed)
    return f"{before.decode()}{_as_json(text)}{after.decode()}"


def _as_json(text: str) -> str:
    return f"CAST({_text_literal(text)} AS JSON)"
