"""Format keys for display: TiDB keys by table and row ID or index, and others as escaped text.

    row     t | table id (8) | _r | handle (8)           t100_r500
    index   t | table id (8) | _i | index id (8) | …     t100_i2_0380…

Numbers are big-endian with the sign bit inverted, so that they sort as bytes. Source: TiDB's
tablecodec. If table names are known, they replace the IDs:

    shop.orders_r500        shop.orders/p2023_r500        shop.orders:by_day_0380…
"""

from __future__ import annotations

import re

from bkctl.codec.text.escaped import escaped
from bkctl.tidb.tablecodec import table_of
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.printable import printable
from bkctl.user_data import private, replace_keys

_NUMBER_SIZE = 8
_SIGN_BIT = 1 << 63
_TABLE_SIZE = 1 + _NUMBER_SIZE
# Table IDs are allocated sequentially, so a larger value is text that happens to start with t.
_MAX_TABLE_ID = 1 << 48
_MARKS = {b"_r": "r", b"_i": "i"}
# The suffix of the end key of a table's files; see `bkctl.tidb.tablecodec`.
_END_SUFFIX = b"\xff" * 9
_ELLIPSIS = "…"
# The type flags with which a clustered primary key starts, unless it is a single integer.
_COLUMN_FLAGS = range(1, 8)
_HEX_TABLE_KEY = re.compile(r"\b74(?:[0-9A-F]{2}){8,}\b…?")


def key_text(raw_key: bytes) -> str:
    """Format a raw user key readably, as data that the user has asked for."""
    return _tidb_key(raw_key) or escaped(raw_key)


def describe_key(raw_key: bytes, when_empty: str = "") -> str:
    """Format a raw user key for a message, or return `when_empty` for an empty (unbounded) key."""
    return private(key_text(raw_key)) or when_empty


def name_keys(text: str) -> str:
    """Add the table's name to each TiDB key that is marked in a message, if the name is known."""
    return replace_keys(text, lambda keys: _HEX_TABLE_KEY.sub(_named, keys))


def _named(found: re.Match[str]) -> str:
    digits = found[0].rstrip(_ELLIPSIS)
    raw_key = bytes.fromhex(digits)
    if naming.table_name(table_of(raw_key) or 0) is None:
        return found[0]
    return f"{found[0]} ({key_text(raw_key)}{found[0][len(digits) :]})"


def shorten_middle(text: str, width: int) -> str:
    """Shorten text to `width` characters by eliding its middle; 0 or less means no limit.

    Both ends are kept, because a key's start shows its table and its end distinguishes it from its
    neighbours. The text must not have marks.
    """
    if width <= 0 or len(text) <= width:
        return text
    kept = width - len(_ELLIPSIS)
    head = kept // 2
    return text[:head] + _ELLIPSIS + text[len(text) - (kept - head) :]


def describe_ends(
    start_key: bytes, end_key: bytes, width: int, unbounded: tuple[str, str] = ("(start)", "(end)")
) -> tuple[str, str]:
    """Format a key range's start and end keys in about `width` characters each.

    Different keys still look different after shortening. `unbounded` has the texts to show for an
    empty start key and an empty end key.
    """
    start, end = _distinct(key_text(start_key), key_text(end_key), width)
    return private(start) or unbounded[0], private(end) or unbounded[1]


def _distinct(start: str, end: str, width: int) -> tuple[str, str]:
    short = shorten_middle(start, width), shorten_middle(end, width)
    if short[0] != short[1]:
        return short
    shared = next((n for n, (a, b) in enumerate(zip(start, end, strict=False)) if a != b), None)
    if shared is None:
        return short if start == end else (start, end)
    kept = shared + 1 + width // 4
    start, end = (
        shorten_middle(each[:kept], width) + _ELLIPSIS * (len(each) > kept) for each in (start, end)
    )
    return start, end


def _tidb_key(raw_key: bytes) -> str | None:
    """Format a TiDB key by its table ID and its row or index; return None for any other key.

    For example, `t100_r500` is row 500 of table 100, and `t100_i2_…` is an entry of its index 2.
    """
    if len(raw_key) < _TABLE_SIZE or not raw_key.startswith(b"t"):
        return None
    table_id = _number(raw_key[1:_TABLE_SIZE])
    if not 0 < table_id < _MAX_TABLE_ID:
        return None
    rest = raw_key[_TABLE_SIZE:]
    table = printable(naming.table_name(table_id) or f"t{table_id}")
    if not rest:
        return table
    mark = _MARKS.get(rest[:2])
    if mark is None:
        return None
    name = f"{table}_{mark}"
    rest = rest[2:]
    if rest == _END_SUFFIX:
        return f"{name}_end"
    if len(rest) < _NUMBER_SIZE or (
        mark == "r" and (len(rest) > _NUMBER_SIZE + 1 or rest[0] in _COLUMN_FLAGS)
    ):
        # A table's first key, or a row whose handle is not a number but encoded columns.
        return f"{name}_{rest.hex().upper()}" if rest else name
    number = _number(rest[:_NUMBER_SIZE])
    index = naming.index_name(table_id, number) if mark == "i" else None
    name = f"{name}{number}" if index is None else f"{table}:{printable(index)}"
    tail = rest[_NUMBER_SIZE:]
    if tail == _END_SUFFIX:
        return f"{name}_end"
    return f"{name}_{tail.hex().upper()}" if tail else name


def _number(field: bytes) -> int:
    return int.from_bytes(field, "big") - _SIGN_BIT
