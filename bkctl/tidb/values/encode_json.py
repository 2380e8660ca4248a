"""Encodes JSON text in TiDB's binary JSON format, which `json_text` describes."""

from __future__ import annotations

import json
import struct

from bkctl.codec.varint import encode_uvarint
from bkctl.tidb.values.json_text import ARRAY, INT, LITERAL, LITERALS, OBJECT, REAL, TEXT, UINT

_LARGEST = 1 << 63


def stored_json(text: str) -> bytes:
    """Convert JSON text to TiDB's binary JSON format, including the leading type code.

    Raise ValueError if the text is invalid.
    """
    kind, data = _stored(json.loads(text))
    return bytes([kind]) + data


def _stored(value: object) -> tuple[int, bytes]:
    if value is None or isinstance(value, bool):
        return LITERAL, bytes([LITERALS.index(json.dumps(value))])
    if isinstance(value, int) and -_LARGEST <= value < 2 * _LARGEST:
        kind, code = (INT, "<q") if value < _LARGEST else (UINT, "<Q")
        return kind, struct.pack(code, value)
    if isinstance(value, int | float):
        return REAL, struct.pack("<d", value)
    if isinstance(value, str):
        data = value.encode()
        return TEXT, encode_uvarint(len(data)) + data
    if isinstance(value, dict):
        members = sorted((name.encode(), member) for name, member in value.items())
        return OBJECT, _container([name for name, _ in members], [each for _, each in members])
    assert isinstance(value, list)
    return ARRAY, _container([], value)


def _container(names: list[bytes], members: list[object]) -> bytes:
    """Encode a JSON object or array in TiDB's binary JSON format.

    `members` are the values. `names` are the object's keys, or an empty list for an array.
    """
    head, data = b"", b""
    begin = 8 + 6 * len(names) + 5 * len(members)
    for name in names:
        head += struct.pack("<IH", begin + len(data), len(name))
        data += name
    for member in members:
        kind, stored = _stored(member)
        if kind == LITERAL:
            head += bytes([kind]) + stored.ljust(4, b"\0")
        else:
            head += struct.pack("<BI", kind, begin + len(data))
            data += stored
    return struct.pack("<II", len(members), begin + len(data)) + head + data
