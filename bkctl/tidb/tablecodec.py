"""Raw user keys as TiDB lays them out.

    t | table id (8)                    a table, or a partition of one
    t | table id (8) | _r | handle      a row
    t | table id (8) | _i | index id (8) | values    an entry of an index
    m | EB(key) | h (8) | EB(field)     a field of a hash: schemas, and counters
    m | EB(key) | s (8)                 a value of its own
    EB                                  as `codec.memcomparable` has it

Ids are 8 bytes, big-endian, their sign bit flipped; `h` and `s` are numbers of 8 bytes, too.
Source: TiDB's tablecodec and structure packages.
"""

from __future__ import annotations

import re

from msgspec import Struct

from bkctl.codec.memcomparable import decode, encode
from bkctl.errors import CorruptionError

TABLE = b"t"
META = b"m"
META_END = b"n"
SCHEMAS, SCHEMAS_END = b"mDB:", b"mDBt"
"""Where the hashes of databases and tables are; what else is under `m` may be far more."""
MAX_TABLE_ID = 1 << 48
"""Ids are handed out one by one; a larger one is text that happens to begin with a t."""
RECORD_SIZE = 11
INDEX_SIZE = 19

_RECORD, _INDEX = b"_r", b"_i"
_SIGN_BIT = 1 << 63
_HASH_FIELD = ord("h").to_bytes(8, "big")
_STRING = ord("s").to_bytes(8, "big")
# No handle and no value of an index begins with nine such bytes.
_HIGHEST = b"\xff" * 9
_WRITTEN = re.compile(
    r"t(?P<table>\d{1,19})"
    r"(?:_(?P<mark>[ri])(?P<number>-?\d{1,19})?(?:_(?P<tail>end|(?:[0-9A-Fa-f]{2})+))?)?",
    re.ASCII,
)


class TablePart(Struct, frozen=True):
    """Rows of a table or partition, or one of its indexes: what a file of br's may hold of.

    `index_id` None is the rows.
    """

    table_id: int
    index_id: int | None = None

    @property
    def prefix(self) -> bytes:
        """What all its keys begin with."""
        if self.index_id is None:
            return table_prefix(self.table_id) + _RECORD
        return table_prefix(self.table_id) + _INDEX + _encode_id(self.index_id)

    @property
    def end(self) -> bytes:
        """A key behind all that TiDB writes in it, which begins with the same prefix."""
        return self.prefix + _HIGHEST


def table_prefix(table_id: int) -> bytes:
    """What all keys of a table, or partition, begin with."""
    return TABLE + _encode_id(table_id)


def part_of(raw_key: bytes) -> TablePart | None:
    """The part of a table that a raw user key is of; None for any other key."""
    if len(raw_key) < RECORD_SIZE or not raw_key.startswith(TABLE):
        return None
    kind = raw_key[9:RECORD_SIZE]
    if kind == _RECORD:
        return TablePart(_decode_id(raw_key[1:9]))
    if kind == _INDEX and len(raw_key) >= INDEX_SIZE:
        return TablePart(_decode_id(raw_key[1:9]), _decode_id(raw_key[RECORD_SIZE:INDEX_SIZE]))
    return None


def table_of(raw_key: bytes) -> int | None:
    """The id of the table or partition that a raw user key is of, or begins."""
    is_table = len(raw_key) >= 9 and raw_key.startswith(TABLE)
    return _decode_id(raw_key[1:9]) if is_table else None


def row_of(raw_key: bytes) -> tuple[int, bytes] | None:
    """The id of the table, or partition, and the handle of a row's key; None for any other key."""
    part = part_of(raw_key)
    is_row = part is not None and part.index_id is None and len(raw_key) > RECORD_SIZE
    if part is None or not is_row or not 0 < part.table_id < MAX_TABLE_ID:
        return None
    return part.table_id, raw_key[RECORD_SIZE:]


def parse_written(text: str) -> bytes | None:
    """The raw user key that is written as `t100`, `t100_r-625`, `t100_i2_0380…`; else None.

    `_end` stands for the key behind all others of the same beginning.
    """
    match = _WRITTEN.fullmatch(text)
    if match is None:
        return None
    table_id, number, tail = int(match["table"]), int(match["number"] or 0), match["tail"] or ""
    if not table_id < _SIGN_BIT or not -_SIGN_BIT <= number < _SIGN_BIT:
        return None
    key = table_prefix(table_id)
    if match["mark"]:
        key += _RECORD if match["mark"] == "r" else _INDEX
    if match["number"]:
        key += _encode_id(number)
    return key + (_HIGHEST if tail == "end" else bytes.fromhex(tail))


def hash_range(key: bytes, first: bytes = b"", behind: bytes = b"") -> tuple[bytes, bytes]:
    """The raw user keys [start, end) of a hash's fields `[first, behind)`; empty is no bound."""
    prefix = META + encode(key) + _HASH_FIELD
    return prefix + encode(first), prefix + encode(behind) if behind else prefix[:-1] + b"i"


def string_key(key: bytes) -> bytes:
    """The raw user key of a value of its own."""
    return META + encode(key) + _STRING


def field_of(raw_key: bytes, key: bytes) -> bytes:
    """The field that a raw user key of the hash `key` is for; CorruptionError if it is none."""
    prefix = META + encode(key) + _HASH_FIELD
    if not raw_key.startswith(prefix):
        raise CorruptionError(f"{raw_key.hex().upper()} is no field of {key!r}")
    return decode(raw_key[len(prefix) :])


def _encode_id(number: int) -> bytes:
    return (number + _SIGN_BIT).to_bytes(8, "big")


def _decode_id(encoded: bytes) -> int:
    return int.from_bytes(encoded, "big") - _SIGN_BIT
