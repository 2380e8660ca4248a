"""Encodes and decodes TiDB's raw user keys.

    t | table ID (8)                                 a table or partition
    t | table ID (8) | _r | handle                   a row
    t | table ID (8) | _i | index ID (8) | values    an index entry
    m | EB(key) | h (8) | EB(field)                  a field of a meta hash: schemas and counters
    m | EB(key) | s (8)                              a meta string
    EB                                               the encoding of `codec.memcomparable`

IDs are 8 bytes, big-endian, with the sign bit flipped; `h` and `s` are also 8-byte numbers. Source:
TiDB's tablecodec and structure packages.
"""

from __future__ import annotations

import re

from msgspec import Struct

from bkctl.codec.memcomparable import decode, encode
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.user_data import private, private_key

TABLE = b"t"
META = b"m"
META_END = b"n"
SCHEMAS, SCHEMAS_END = b"mDB:", b"mDBt"
"""The key range of the database and table hashes; the other meta keys can be much larger."""
META_KEYS = KeySet((KeyRange(META, META_END),))
SCHEMA_KEYS = KeySet((KeyRange(SCHEMAS, SCHEMAS_END),))
MAX_TABLE_ID = 1 << 48
"""IDs are allocated sequentially, so a larger one indicates a text key that starts with t."""
RECORD_SIZE = 11
INDEX_SIZE = 19

_RECORD, _INDEX = b"_r", b"_i"
_SIGN_BIT = 1 << 63
_HASH_FIELD = ord("h").to_bytes(8, "big")
_STRING = ord("s").to_bytes(8, "big")
# No handle or index value starts with nine 0xFF bytes.
_HIGHEST = b"\xff" * 9
_WRITTEN = re.compile(
    r"t(?P<table>\d{1,19})"
    r"(?:_(?P<mark>[ri])(?P<number>-?\d{1,19})?(?:_(?P<tail>end|(?:[0-9A-Fa-f]{2})+))?)?",
    re.ASCII,
)


class TablePart(Struct, frozen=True):
    """Identifies a group of TiDB keys with a common prefix: the rows or one index of a table.

    `table_id` is a table or partition ID, and `index_id` is None for the rows. An SST file written
    by br never spans two such groups.
    """

    table_id: int
    index_id: int | None = None

    @property
    def prefix(self) -> bytes:
        """The key prefix of these rows or index entries."""
        if self.index_id is None:
            return table_prefix(self.table_id) + _RECORD
        return table_prefix(self.table_id) + _INDEX + _encode_id(self.index_id)

    @property
    def end(self) -> bytes:
        """An exclusive upper bound for the keys of these rows or index entries.

        The bound is `prefix` with a suffix added, so it still belongs to the same table and index.
        """
        return self.prefix + _HIGHEST


def table_prefix(table_id: int) -> bytes:
    """Return the key prefix of a table or partition."""
    return TABLE + _encode_id(table_id)


def part_of(raw_key: bytes) -> TablePart | None:
    """Return the table and index that a row or index key belongs to, or None for other keys."""
    if len(raw_key) < RECORD_SIZE or not raw_key.startswith(TABLE):
        return None
    kind = raw_key[9:RECORD_SIZE]
    if kind == _RECORD:
        return TablePart(_decode_id(raw_key[1:9]))
    if kind == _INDEX and len(raw_key) >= INDEX_SIZE:
        return TablePart(_decode_id(raw_key[1:9]), _decode_id(raw_key[RECORD_SIZE:INDEX_SIZE]))
    return None


def table_of(raw_key: bytes) -> int | None:
    """Return the table or partition ID in a raw user key, or None if it has no table prefix."""
    is_table = len(raw_key) >= 9 and raw_key.startswith(TABLE)
    return _decode_id(raw_key[1:9]) if is_table else None


def row_of(raw_key: bytes) -> tuple[int, bytes] | None:
    """Split a TiDB row key into its table or partition ID and its encoded row ID or primary key.

    Return None if the key is not a row key.
    """
    part = part_of(raw_key)
    is_row = part is not None and part.index_id is None and len(raw_key) > RECORD_SIZE
    if part is None or not is_row or not 0 < part.table_id < MAX_TABLE_ID:
        return None
    return part.table_id, raw_key[RECORD_SIZE:]


def parse_written(text: str) -> bytes | None:
    """Convert a key in readable form (`t100`, `t100_r-625`, `t100_i2_0380…`) to a raw user key.

    Return None if the text is not in that form. The suffix `_end` denotes the upper bound of all
    keys with the preceding prefix.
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


def hash_range(key: bytes, first: bytes = b"", end: bytes = b"") -> tuple[bytes, bytes]:
    """Return the raw user key range in which TiDB stores the metadata hash named `key`.

    A hash is a map of named fields, such as the tables of a database. `first` and `end`, unless
    empty, limit the range to the field names in `[first, end)`.
    """
    prefix = META + encode(key) + _HASH_FIELD
    return prefix + encode(first), prefix + encode(end) if end else prefix[:-1] + b"i"


POLICIES = hash_range(b"Policies")
"""The raw user key range that holds the placement policies."""


def string_key(key: bytes) -> bytes:
    """Return the raw user key under which TiDB stores a single meta value, such as NextGlobalID."""
    return META + encode(key) + _STRING


def field_of(raw_key: bytes, key: bytes) -> bytes:
    """Return the field name encoded in `raw_key`, a key of TiDB's metadata hash named `key`.

    A hash is a map of named fields, such as the tables of a database. Raise CorruptionError if
    `raw_key` does not belong to that hash.
    """
    prefix = META + encode(key) + _HASH_FIELD
    if not raw_key.startswith(prefix):
        raise CorruptionError(
            f"TiDB's metadata is corrupt: {private_key(raw_key)} is not a field of the TiDB meta "
            f"hash {private(repr(key))}"
        )
    return decode(raw_key[len(prefix) :])


def split_hash_key(raw_key: bytes) -> tuple[bytes, bytes]:
    """Return the name of the metadata hash that `raw_key` belongs to, and its field name.

    Raise CorruptionError if the key is not a field of a hash.
    """
    # The last group of an encoded string is the first one that has padding.
    marks = range(len(META) + 8, len(raw_key), 9)
    end = next((at + 1 for at in marks if raw_key[at] != 0xFF), len(raw_key))
    name = decode(raw_key[len(META) : end])
    return name, field_of(raw_key, name)


def _encode_id(number: int) -> bytes:
    return (number + _SIGN_BIT).to_bytes(8, "big")


def _decode_id(encoded: bytes) -> int:
    return int.from_bytes(encoded, "big") - _SIGN_BIT
