"""Keys for people: TiDB's row and index keys by name, others as escaped text.

    row     t | table id (8) | _r | handle (8)           t100_r500
    index   t | table id (8) | _i | index id (8) | …     t100_i2_0380…

Numbers are big-endian with the sign bit inverted, so that they sort as bytes. Source: TiDB's
tablecodec. Once the names of tables are known, they stand for numbers:

    shop.orders_r500        shop.orders/p2023_r500        shop.orders:by_day_0380…
"""

from __future__ import annotations

import re

from bkctl.codec.escaped import escaped
from bkctl.tidb.tablecodec import table_of
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.printable import printable

_NUMBER_SIZE = 8
_SIGN_BIT = 1 << 63
_TABLE_SIZE = 1 + _NUMBER_SIZE
# Ids are handed out one by one; a larger one is text that happens to begin with a t.
_MAX_TABLE_ID = 1 << 48
_MARKS = {b"_r": "r", b"_i": "i"}
# Where files of tables end: see `bkctl.tidb.tablecodec`.
_BEHIND_ROWS = b"\xff" * 9
_ELLIPSIS = "…"
_HEX_OF_TABLES = re.compile(r"\b74(?:[0-9A-F]{2}){8,}\b…?")


def describe_key(raw_key: bytes, when_empty: str = "") -> str:
    """A raw user key in its most readable form; `when_empty` stands for a missing bound."""
    if not raw_key:
        return when_empty
    if redaction.is_on():
        return redaction.MARK
    return _tidb_key(raw_key) or escape_key(raw_key)


def with_names(text: str) -> str:
    """A message with the names of tables behind the keys of theirs in it, if they are known."""

    def named(found: re.Match[str]) -> str:
        digits = found[0].rstrip(_ELLIPSIS)
        raw_key = bytes.fromhex(digits)
        if naming.table_name(table_of(raw_key) or 0) is None:
            return found[0]
        return f"{found[0]} ({describe_key(raw_key)}{found[0][len(digits) :]})"

    if redaction.is_on() or not naming.is_known():
        return text
    return _HEX_OF_TABLES.sub(named, text)


def escape_key(raw_key: bytes) -> str:
    """A key as printable ASCII: other bytes as \\n, \\r, \\t or \\xNN, a backslash as two.

    `--key-format escaped` reads it back.
    """
    return escaped(raw_key)


def shorten_middle(text: str, width: int) -> str:
    """The text in at most `width` columns, its two ends being kept; 0 or less is no limit.

    Neighbouring keys differ near their ends and share their beginnings; both tell them apart.
    """
    if width <= 0 or len(text) <= width:
        return text
    kept = width - len(_ELLIPSIS)
    head = kept // 2
    return text[:head] + _ELLIPSIS + text[len(text) - (kept - head) :]


def _tidb_key(raw_key: bytes) -> str | None:
    """`t100`, `t100_r500`, `t100_i2_…`; None for a key that is none of TiDB's."""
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
    if rest == _BEHIND_ROWS:
        return f"{name}_end"
    if len(rest) < _NUMBER_SIZE or (mark == "r" and len(rest) > _NUMBER_SIZE + 1):
        # A table's first key, or a row whose handle is not a number but encoded columns.
        return f"{name}_{rest.hex().upper()}" if rest else name
    number = _number(rest[:_NUMBER_SIZE])
    index = naming.index_name(table_id, number) if mark == "i" else None
    name = f"{name}{number}" if index is None else f"{table}:{printable(index)}"
    tail = rest[_NUMBER_SIZE:]
    if tail == _BEHIND_ROWS:
        return f"{name}_end"
    return f"{name}_{tail.hex().upper()}" if tail else name


def _number(field: bytes) -> int:
    return int.from_bytes(field, "big") - _SIGN_BIT
