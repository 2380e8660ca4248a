"""Generates random JSON documents, both in TiDB's binary format and as TiDB displays them."""

from __future__ import annotations

import base64
import random
import struct
from typing import Any, NamedTuple

from tests.tidb.sql_numbers import digits_of

OBJECT, ARRAY, LITERAL, WHOLE, NATURAL, REAL, TEXT, OPAQUE = 1, 3, 4, 9, 10, 11, 12, 13
DATE, DATETIME, TIMESTAMP, TIME = 14, 15, 16, 17
LITERALS = {None: (0, "null"), True: (1, "true"), False: (2, "false")}
SHORT = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}


class Special(NamedTuple):
    """A binary JSON value that JSON text has no type for: its type code, bytes and display text."""

    kind: int
    stored: bytes
    shown: str


def random_document(rng: random.Random, depth: int = 0) -> Any:
    kinds = [_text, _number, _special, lambda rng: rng.choice((None, True, False))]
    if depth < 4 and rng.random() < (0.7 if depth == 0 else 0.3):
        size = rng.choice((0, 1, 2, 3, 9))
        members = [random_document(rng, depth + 1) for _ in range(size)]
        if rng.random() < 0.5:
            return members
        return {_text(rng) + str(number): member for number, member in enumerate(members)}
    return rng.choice(kinds)(rng)


def _text(rng: random.Random) -> str:
    letters = "abc XYZ,:{}[]\"'\\/\n\r\t\b\f\0\x1f\x7f<>&éß中😀\u2028\u2029\ufffd"
    return "".join(rng.choices(letters, k=rng.choice((0, 1, 5, 30, 200))))


def _number(rng: random.Random) -> int | float:
    return rng.choice(
        (
            rng.randrange(-9, 9),
            rng.randrange(-(1 << 63), 1 << 64),
            rng.choice((-(1 << 63), (1 << 63) - 1, 1 << 63, (1 << 64) - 1)),
            rng.uniform(-1e3, 1e3),
            rng.uniform(-1, 1) * 10.0 ** rng.randrange(-300, 300),
            rng.choice((0.0, 1.0, -2.5, 1e-6, 9.5e-7, 1e20, 1e21, 1e22, 5e-324, 123456789e5)),
        )
    )


def _special(rng: random.Random) -> Special:
    kind = rng.choice((OPAQUE, DATE, DATETIME, TIMESTAMP, TIME))
    if kind == OPAQUE:
        of, data = rng.choice((16, 252, 254, 255)), rng.randbytes(rng.choice((0, 3, 130)))
        shown = f"base64:type{of}:{base64.b64encode(data).decode()}"
        return Special(kind, bytes([of]) + varint(len(data)) + data, shown)
    hour, minute, second, micros = (rng.randrange(each) for each in (24, 60, 60, 10**6))
    if kind == TIME:
        hour, sign = rng.randrange(839), rng.choice((1, -1))
        whole = sign * (((hour * 60 + minute) * 60 + second) * 10**6 + micros) * 1000
        clock = f"{hour:02}:{minute:02}:{second:02}.{micros:06}"
        shown = f"-{clock}" if whole < 0 else clock
        return Special(kind, struct.pack("<qI", whole, rng.randrange(7)), shown)
    year, month, day = rng.randrange(10000), rng.randrange(13), rng.randrange(32)
    shown = f"{year:04}-{month:02}-{day:02}"
    if kind == DATE:
        hour = minute = second = micros = 0
    else:
        shown += f" {hour:02}:{minute:02}:{second:02}.{micros:06}"
    parts = ((year, 14), (month, 4), (day, 5), (hour, 5), (minute, 6), (second, 6), (micros, 20))
    bits = "".join(f"{part:0{width}b}" for part, width in parts) + f"{rng.randrange(16):04b}"
    return Special(kind, struct.pack("<Q", int(bits, 2)), shown)


def shown_json(document: Any) -> str:
    """Format a JSON document as TiDB displays it."""
    if isinstance(document, dict):
        members = sorted(document.items(), key=lambda member: member[0].encode())
        return "{" + ", ".join(f"{_quoted(k)}: {shown_json(v)}" for k, v in members) + "}"
    if isinstance(document, list):
        return "[" + ", ".join(map(shown_json, document)) + "]"
    if isinstance(document, Special):
        return f'"{document.shown}"'
    if isinstance(document, str):
        return _quoted(document)
    if document is None or isinstance(document, bool):
        return LITERALS[document][1]
    return str(document) if isinstance(document, int) else _real(document)


def _quoted(text: str) -> str:
    shown = "".join(
        SHORT.get(c) or (f"\\u{ord(c):04x}" if c < " " or c in "\u2028\u2029" else c) for c in text
    )
    return f'"{shown}"'


def _real(number: float) -> str:
    """Format a float as JavaScript does, with an exponent only if it is very large or small."""
    digits, exponent = digits_of(number)
    sign = "-" if number < 0 else ""
    if not number:
        return "0"
    if -7 < exponent < 21:
        whole = digits.ljust(exponent + 1, "0") if exponent >= 0 else "0"
        if exponent < 0:
            return f"{sign}0.{'0' * (-exponent - 1)}{digits}"
        return sign + (f"{whole[: exponent + 1]}.{whole[exponent + 1 :]}").rstrip(".")
    return f"{sign}{digits[0]}.{digits[1:]}".rstrip(".") + f"e{exponent:+}"


def stored_json(document: Any) -> bytes:
    """Encode a document in TiDB's binary JSON format: a type code, followed by the value."""
    kind, data = _stored(document)
    return bytes([kind]) + data


def _stored(document: Any) -> tuple[int, bytes]:
    if isinstance(document, Special):
        return document.kind, document.stored
    if isinstance(document, dict | list):
        return _container(document)
    if isinstance(document, str):
        data = document.encode()
        return TEXT, varint(len(data)) + data
    if document is None or isinstance(document, bool):
        return LITERAL, bytes([LITERALS[document][0]])
    if isinstance(document, float):
        return REAL, struct.pack("<d", document)
    is_large = document >= 1 << 63
    return (NATURAL, struct.pack("<Q", document)) if is_large else _whole(document)


def _whole(number: int) -> tuple[int, bytes]:
    return WHOLE, struct.pack("<q", number)


def _container(document: Any) -> tuple[int, bytes]:
    names = sorted(name.encode() for name in document) if isinstance(document, dict) else []
    members = [document[name.decode()] for name in names] if names else list(document)
    at = 8 + 6 * len(names) + 5 * len(members)
    entries, data = [], []
    for name in names:
        entries.append(struct.pack("<IH", at, len(name)))
        data.append(name)
        at += len(name)
    for member in members:
        kind, stored = _stored(member)
        if kind == LITERAL:
            entries.append(bytes([kind, stored[0], 0, 0, 0]))
            continue
        entries.append(struct.pack("<BI", kind, at))
        data.append(stored)
        at += len(stored)
    kind = OBJECT if isinstance(document, dict) else ARRAY
    return kind, struct.pack("<II", len(members), at) + b"".join(entries + data)


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number % 128 + 128)
        number //= 128
    return bytes([*out, number])
