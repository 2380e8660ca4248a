"""Reads bkctl's JSON output back into the model's terms. It imports nothing from bkctl."""

from __future__ import annotations

import json
import re
import struct

from tests.history.random.tables import Column, Handle, Row, Table, Value

_LITERAL = r"(?:_utf8mb4 )?x'[0-9a-f]*'|'(?:[^'\\]|\\.|'')*'|[-+.\de]+"
_ESCAPES = {"0": "\0", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a"}


def image(table: Table, shown: dict | None) -> Row | None:
    """Return the row of a `before` or `after` field."""
    if shown is None:
        return None
    assert list(shown) == [each.name for each in table.columns]
    return tuple(map(_json_value, shown.values()))


def handle(table: Table, condition: str) -> Handle:
    """Return the handle of the row that a conflict's SQL condition selects."""
    found = dict(re.findall(rf"`?(\w+)`? (?:=|<=>) ({_LITERAL})", condition))
    key = [table.columns[n] for n in table.key]
    return tuple(each.fold(_bytes(found[each.name])) for each in key) or (
        _bytes(found["_tidb_rowid"]),
    )


def means(column: Column, literal: str, value: Value) -> bool:
    """Return whether a SQL literal in a conflict stands for a value of a column."""
    if literal == "NULL" or value is None:
        return literal == "NULL" and value is None
    if column.type == "JSON":
        return json.loads(_bytes(re.search(_LITERAL, literal)[0])) == json.loads(value)
    found = _bytes(literal)
    if column.style in ("float", "double"):
        form = column.style[0]
        return struct.pack(form, float(found)) == struct.pack(form, float(value))
    if column.style == "bit":
        return int(found) == int.from_bytes(value, "big")
    if column.style == "enum":
        return column.values[int(found) - 1] == value
    return found == value


def _json_value(value: str | dict | None) -> Value:
    if isinstance(value, dict):
        return bytes.fromhex(value["hex"])
    return None if value is None else value.encode()


def _bytes(literal: str) -> bytes:
    if not literal.endswith("'"):
        return literal.encode()
    prefix, _, body = literal[:-1].partition("'")
    if prefix:
        return bytes.fromhex(body)
    return re.sub(r"\\.|''", lambda each: _ESCAPES.get(each[0][1], each[0][1]), body).encode()
