"""Reads the character sets of tables from TiDB 2.x as later versions do.

TiDB leaves the stored definition as it is, and converts it whenever it loads the table:

    table version below 3                   character sets and collations are in lowercase
    table and column version below 2        utf8 means utf8mb4, with the collation utf8mb4_bin

Source: TiDB's infoschema package, with the default of treat-old-version-utf8-as-utf8mb4.
"""

from __future__ import annotations

from bkctl.tidb.schema.meta_reader import Document, objects_in

_REAL_UTF8_SINCE, _LOWERCASE_SINCE = 2, 3
_VARCHAR, _CHARACTER_BYTES, _MOST_VARCHAR_BYTES, _MOST_KEY_BYTES = 15, 4, 65535, 3072
_NUMBER_SIZE = 8


def with_current_charsets(table: Document) -> Document:
    """Return a table's JSON definition with the character sets that TiDB applies to it.

    A column stays utf8 if TiDB would refuse to create it or its index as utf8mb4.
    """
    if _number(table, "version") >= _LOWERCASE_SINCE:
        return table
    kept = too_long_for_utf8mb4(table)

    def converted(column: object) -> object:
        if not isinstance(column, dict) or not (kind := _type(column)):
            return column
        is_widened = _is_old_utf8(table, column) and _name(column) not in kept
        return column | {"type": _converted(kind, "Charset", "Collate", is_widened=is_widened)}

    is_old = _number(table, "version") < _REAL_UTF8_SINCE
    result = _converted(table, "charset", "collate", is_widened=is_old)
    columns = table.get("cols")
    return result | {"cols": [*map(converted, columns)]} if isinstance(columns, list) else result


def too_long_for_utf8mb4(table: Document) -> list[str]:
    """Return the old utf8 columns that exceed a default limit with four bytes per character."""
    columns = {_name(each): each for each in objects_in(table, "cols")}
    if not (old := [name for name, each in columns.items() if _is_old_utf8(table, each)]):
        return []
    found = {
        name
        for name in old
        if _type(columns[name]).get("Tp") == _VARCHAR
        and _size(columns[name], -1) > _MOST_VARCHAR_BYTES
    }
    for index in objects_in(table, "index_info"):
        parts = {_name(each): _number(each, "length") for each in objects_in(index, "idx_cols")}
        if sum(_size(columns.get(name, {}), parts[name]) for name in parts) > _MOST_KEY_BYTES:
            found.update(parts)
    return [name for name in old if name in found]


def _converted(document: Document, charset: str, collation: str, *, is_widened: bool) -> Document:
    names = {
        field: value.lower()
        for field in (charset, collation)
        if isinstance(value := document.get(field), str)
    }
    if is_widened and names.get(charset) == "utf8":
        names = {charset: "utf8mb4", collation: "utf8mb4_bin"}
    return document | names


def _is_old_utf8(table: Document, column: Document) -> bool:
    is_old = max(_number(table, "version"), _number(column, "version")) < _REAL_UTF8_SINCE
    return is_old and _charset(column) == "utf8"


def _size(column: Document, prefix: int) -> int:
    """Estimate the bytes of a column, or of its first `prefix` characters, as utf8mb4."""
    length = prefix if prefix > 0 else _number(_type(column), "Flen")
    if _charset(column).startswith("utf8"):
        return length * _CHARACTER_BYTES
    return length if prefix > 0 or _type(column).get("Tp") == _VARCHAR else _NUMBER_SIZE


def _charset(column: Document) -> str:
    return str(_type(column).get("Charset")).lower()


def _type(column: Document) -> Document:
    kind = column.get("type")
    return kind if isinstance(kind, dict) else {}


def _name(document: Document) -> str:
    name = document.get("name")
    return str(name.get("L")) if isinstance(name, dict) else ""


def _number(document: Document, field: str) -> int:
    value = document.get(field)
    return value if isinstance(value, int) else 0
