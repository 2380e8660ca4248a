"""SQL literals for the values whose displayed text would be stored as a different value."""

from __future__ import annotations

from bkctl.export.formats.sql_comments import for_tidb
from bkctl.tidb.schema.ddl import string_literal
from bkctl.tidb.schema.table_info import Column
from bkctl.tidb.values.decode_column import TEXTS
from bkctl.tidb.values.json_text import TypedValue

_SINGLE_BYTE = frozenset({"latin1", "ascii"})


def holds_unchecked_bytes(column: Column) -> bool:
    """Return whether a text column has to be loaded as bytes.

    TiDB stores the bytes that a client sends to a latin1 column without converting them, so they
    can be in any encoding. MySQL would convert them from UTF-8, and store ? where that fails.
    """
    return column.type.kind in TEXTS and column.type.charset in _SINGLE_BYTE


def json_wrapper(typed: list[TypedValue]) -> tuple[bytes, bytes]:
    """Return the SQL before and after a JSON literal that restores the types of its values.

    It is in comments, because Lightning reads only literals and MariaDB stores JSON as text.
    """
    if not typed:
        return b"", b""
    pairs = ",".join(f"{string_literal(each.path)},{each.expression}" for each in typed)
    return for_tidb("JSON_REPLACE(").encode(), for_tidb(f",{pairs})").encode()
