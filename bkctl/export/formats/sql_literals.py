"""Helps to write SQL literals for values that would change if they were loaded as plain text."""

from __future__ import annotations

from bkctl.export.formats.sql_comments import for_tidb
from bkctl.tidb.schema.ddl import string_literal
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values.decode_column import TEXTS
from bkctl.tidb.values.json_text import TypedValue

_SINGLE_BYTE = frozenset({"latin1", "ascii"})


def holds_unchecked_bytes(column: Column) -> bool:
    """Return whether a column is latin1 or ascii text, which an export must load as raw bytes.

    TiDB stores the bytes that a client sends to a latin1 column without converting them, so they
    can be in any encoding. If they were loaded as text, MySQL would convert them from UTF-8, and
    store ? where that fails.
    """
    return column.type.kind in TEXTS and column.type.charset in _SINGLE_BYTE


def json_wrapper(typed: list[TypedValue]) -> tuple[bytes, bytes]:
    """Return the SQL to put before and after a JSON literal so that its values keep their types.

    Exporting a JSON document as text turns its dates, times and binary values into plain strings.
    `typed` lists these values. The two returned parts form a `JSON_REPLACE(<literal>, ...)` call
    that puts the original values back.

    Both parts are in comments that only TiDB runs, because TiDB Lightning accepts only literals,
    and MariaDB stores JSON as text.
    """
    pairs = ",".join(f"{string_literal(e.path)},{e.expression}" for e in typed if e.expression)
    if not pairs:
        return b"", b""
    return for_tidb("JSON_REPLACE(").encode(), for_tidb(f",{pairs})").encode()
