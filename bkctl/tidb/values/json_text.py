"""Converts TiDB's binary JSON to text, as TiDB displays it.

    type (1), then     01 object   count (4), size (4), for each key its offset (4) and length (2),
                                   for each value its type (1) and offset (4)
                       03 array    like an object, without keys
                       04 literal  00 null, 01 true, 02 false; stored in place of the offset
                       09 0A 0B    signed integer, unsigned integer, REAL: 8 bytes, LE
                       0C string   a varint length, then the bytes
                       0D opaque   a type byte, then like a string
                       0E 0F 10    DATE, DATETIME, TIMESTAMP: 8 bytes
                       11 TIME     nanoseconds (8), number of fractional digits (4)

Source: TiDB's types package, and MySQL's binary JSON.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import chain, repeat
from typing import NamedTuple

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.tidb.values.float_text import positional, scientific

OBJECT, ARRAY, LITERAL, INT, UINT, REAL = 1, 3, 4, 9, 10, 11
TEXT, _OPAQUE, _DATE, _DATETIME, _TIMESTAMP, _TIME = 12, 13, 14, 15, 16, 17
TIMES = _DATE, _DATETIME, _TIMESTAMP, _TIME
LITERALS = ("null", "true", "false")
LEAST_PLAIN, MOST_PLAIN = 1e-6, 1e21
"""The range of the numbers that are written without an exponent."""
_NAME = struct.Struct("<IH")
_KNOWN_NAMES, _MOST_KNOWN = 1024, 4096
_COUNT, _MEMBER = struct.Struct("<I"), struct.Struct("<BI")
_INT64, _UINT64, _DOUBLE = struct.Struct("<q"), struct.Struct("<Q"), struct.Struct("<d")
_SPECIAL = re.compile('["\\\\\x00-\x1f\u2028\u2029\ud800-\udfff]')
_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_SQL_TYPES = {_DATE: "DATE", _DATETIME: "DATETIME(6)", _TIMESTAMP: "DATETIME(6)", _TIME: "TIME(6)"}
_VAR_STRING, _STRING = 253, 254
"""The types of the opaque values that TiDB creates from a hexadecimal literal, and from BINARY."""
_REPLACEMENT = re.compile(r"(?<!\\)(?:\\\\)*\\ufffd")


class TypedValue(NamedTuple):
    """A date, time, binary or unsigned value in a JSON document, whose type text cannot express.

    `path` is its JSON path, and `expression` is SQL that evaluates to the value, or "" if there is
    no such SQL.
    """

    path: str
    expression: str

    @property
    def is_number(self) -> bool:
        """Whether the value's text is read as an equal number, and not as a string."""
        return self.expression.endswith(" AS UNSIGNED)")


def json_text(stored: bytes) -> str:
    """Convert TiDB's binary JSON to text as TiDB displays it; raise CorruptionError if invalid."""
    try:
        return _Document(stored, FIXED).text()
    except (IndexError, struct.error, UnicodeDecodeError):
        raise CorruptionError(
            "a stored JSON value is corrupt: the JSON document is truncated"
        ) from None


def json_for_loading(stored: bytes) -> tuple[str, list[TypedValue]]:
    """Convert TiDB's binary JSON to text that can be loaded back as the same document.

    Return the text and the document's dates, times and binary values, whose types JSON text cannot
    express. A DOUBLE such as 10.0 keeps its decimal point, so that it is not loaded as an integer.
    Raise CorruptionError if the document is invalid.
    """
    try:
        document = _Document(stored, FIXED_FOR_LOADING)
        text = document.text()
        if not document.has_typed_values:
            return text, []
        return text, list(_Document(stored, FIXED).typed_values())
    except (IndexError, struct.error, UnicodeDecodeError):
        raise CorruptionError(
            "a stored JSON value is corrupt: the JSON document is truncated"
        ) from None


def has_replaced_bytes(text: str) -> bool:
    """Return whether a document's text has U+FFFD in place of bytes that are not UTF-8."""
    return "\\ufffd" in text and _REPLACEMENT.search(text) is not None


def _opaque_expression(kind: int, value: bytes) -> str:
    if kind == _STRING and value:
        return f"CAST(x'{value.hex()}' AS BINARY({len(value)}))"
    return f"x'{value.hex()}'" if kind == _VAR_STRING else ""


def real_text(number: float) -> str:
    """Format a float as a JSON number, with the fewest digits that identify it."""
    output = repr(number)
    if LEAST_PLAIN <= abs(number) < MOST_PLAIN or not number:
        return positional(output)
    if "n" in output:
        raise CorruptionError(
            "a stored JSON value is corrupt: the JSON document contains the non-finite "
            f"number {output}"
        )
    mantissa, exponent = scientific(output)
    return f"{mantissa}e{exponent:+}"


def _real_with_point(data: bytes, at: int) -> str:
    output = real_text(_DOUBLE.unpack_from(data, at)[0])
    return output if "." in output or "e" in output else f"{output}.0"


class _Document:
    """Decodes one document in TiDB's binary JSON format.

    An instance can decode its document only once. It counts the bytes that it reads and stops at
    the document's size, so that a corrupt document cannot produce endless output.
    """

    def __init__(self, data: bytes, fixed: dict[int, Callable[[bytes, int], str]]) -> None:
        self._data, self._left, self._fixed = data, len(data), fixed
        self.has_typed_values = False

    def text(self) -> str:
        """Return the document as JSON text.

        This does not use recursion, because a document may be nested thousands of levels deep.
        """
        output: list[str] = []
        pending: list[str | tuple[int, int]] = [(self._data[0], 1)]
        while pending:
            piece = pending.pop()
            if isinstance(piece, str):
                output.append(piece)
            elif piece[0] in (OBJECT, ARRAY):
                pending += self._container(*piece)
            else:
                output.append(self._scalar(*piece))
        return "".join(output)

    def typed_values(self) -> Iterator[TypedValue]:
        """Yield the dates, times and binary strings in the JSON document.

        This method does not validate the document. Validate it first by calling `text()` on a
        separate `_Document`, because each instance can read its data only once.
        """
        data = self._data
        pending = [("$", data[0], 1)]
        while pending:
            path, kind, at = pending.pop()
            if kind in _SQL_TYPES:
                output = self._scalar(kind, at)[1:-1]
                yield TypedValue(path, f"CAST('{output}' AS {_SQL_TYPES[kind]})")
            elif kind == UINT and (number := _INT64.unpack_from(data, at)[0]) >= 0:
                yield TypedValue(path, f"CAST({number} AS UNSIGNED)")
            elif kind == _OPAQUE:
                yield TypedValue(path, _opaque_expression(data[at], self._text(at + 1)))
            elif kind in (OBJECT, ARRAY) and (count := _COUNT.unpack_from(data, at)[0]):
                if kind == OBJECT:
                    steps = [f".{name.lstrip('{, ')[:-2]}" for name in self._names(at, count)]
                else:
                    steps = [f"[{index}]" for index in range(count)]
                members = self._take(at + 8 + (6 * count if kind == OBJECT else 0), 5 * count)
                pending += (
                    (path + step, own, at + place)
                    for step, (own, place) in zip(steps, _MEMBER.iter_unpack(members), strict=True)
                )

    def _container(self, kind: int, at: int) -> list[str | tuple[int, int]]:
        """Convert the JSON object or array at offset `at` to text, except for nested containers.

        Return a list of pieces, last piece first, to be pushed on a stack. A piece is either
        finished text, or the (type code, offset) of a nested object or array that still has to be
        converted.
        """
        (count,) = _COUNT.unpack_from(self._data, at)
        if not count:
            return ["{}" if kind == OBJECT else "[]"]
        if kind == OBJECT:
            before, end = self._names(at, count), "}"
            members = self._take(at + 8 + 6 * count, 5 * count)
        else:
            members, end = self._take(at + 8, 5 * count), "]"
            before = chain(("[",), repeat(", "))
        pieces: list[str | tuple[int, int]] = []
        output: list[str] = []
        for prefix, (own, place) in zip(before, _MEMBER.iter_unpack(members), strict=False):
            if own == TEXT:
                output.append(f'{prefix}"{escaped(self._text(at + place))}"')
            elif own == LITERAL:
                output.append(prefix + LITERALS[place & 0xFF])
            elif own in (OBJECT, ARRAY):
                pieces += ("".join((*output, prefix)), (own, at + place))
                output = []
            else:
                output.append(prefix + self._scalar(own, at + place))
        return ["".join((*output, end)), *reversed(pieces)]

    def _names(self, at: int, count: int) -> Iterable[str]:
        """Return the text before each value of a JSON object: a separator and the quoted key.

        The object is at offset `at` of the binary document, and has `count` members.
        """
        places = self._take(at + 8, 6 * count)
        (first,), (last, size) = _COUNT.unpack_from(places), _NAME.unpack(places[-6:])
        text = self._take(at + first, last + size - first)
        known = len(places) + len(text) <= _MOST_KNOWN
        return _names_in(places, text) if known else _names_in.__wrapped__(places, text)

    def _scalar(self, kind: int, at: int) -> str:
        if kind >= _OPAQUE or kind == UINT:
            self.has_typed_values = True
        if (read := self._fixed.get(kind)) is not None:
            return read(self._data, at)
        if kind == TEXT:
            return f'"{escaped(self._text(at))}"'
        if kind == _OPAQUE:
            encoded = base64.b64encode(self._text(at + 1)).decode()
            return f'"base64:type{self._data[at]}:{encoded}"'
        raise CorruptionError(
            "cannot decode a stored JSON value: the JSON document has a value of the unknown "
            f"type {kind}"
        )

    def _text(self, at: int) -> bytes:
        """Return the length-prefixed bytes at offset `at`."""
        size = self._data[at]
        if size < 0x80:  # the common case: a one-byte length
            return self._take(at + 1, size)
        return self._take(*reversed(decode_uvarint(self._data, at)))

    def _take(self, at: int, size: int) -> bytes:
        self._left -= size
        if self._left < 0 or at + size > len(self._data):
            raise CorruptionError("a stored JSON value is corrupt: the JSON document is truncated")
        return self._data[at : at + size]


@lru_cache(_KNOWN_NAMES)
def _names_in(places: bytes, text: bytes) -> tuple[str, ...]:
    """Return the text that precedes each value of a JSON object, such as `{"a": ` and `, "b": `.

    `places` is the binary JSON object's table of key offsets and lengths, and `text` has the bytes
    of the keys. Results are cached, because the documents in a column mostly have the same keys.
    """
    named, first = [], int.from_bytes(places[:4], "little")
    for begin, size in _NAME.iter_unpack(places):
        if begin < first or begin - first + size > len(text):
            raise CorruptionError(
                "a stored JSON value is corrupt: the JSON document has an invalid key offset, so "
                "its keys cannot be read"
            )
        named.append(f', "{escaped(text[begin - first :][:size])}": ')
    return ("{" + named[0][2:], *named[1:])


def escaped(text: bytes) -> str:
    """Return a string escaped for JSON, without the surrounding quotes."""
    output = text.decode(errors="surrogateescape")
    if output.isprintable() and '"' not in output and "\\" not in output:
        return output
    return _SPECIAL.sub(_escape, output)


def _escape(found: re.Match[str]) -> str:
    character = found[0]
    if "\ud800" <= character <= "\udfff":
        return "\\ufffd"
    return _ESCAPES.get(character) or f"\\u{ord(character):04x}"


def _moment(data: bytes, at: int) -> str:
    """Format the DATETIME or TIMESTAMP at offset `at` of a binary JSON document as a JSON string.

    The value has these bit fields, highest first: year (14 bits), month (4), day (5), hour (5),
    minute (6), second (6), microsecond (20) and unused (4).
    """
    (stored,) = _UINT64.unpack_from(data, at)
    micros, second, minute = stored >> 4 & 0xFFFFF, stored >> 24 & 63, stored >> 30 & 63
    return f'{_date(data, at)[:-1]} {stored >> 36 & 31:02}:{minute:02}:{second:02}.{micros:06}"'


def _date(data: bytes, at: int) -> str:
    (stored,) = _UINT64.unpack_from(data, at)
    return f'"{stored >> 50:04}-{stored >> 46 & 15:02}-{stored >> 41 & 31:02}"'


def _time(data: bytes, at: int) -> str:
    (nanoseconds,) = _INT64.unpack_from(data, at)
    second, micros = divmod(abs(nanoseconds) // 1000, 10**6)
    sign = "-" if nanoseconds < 0 else ""
    return f'"{sign}{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}.{micros:06}"'


FIXED: dict[int, Callable[[bytes, int], str]] = {
    INT: lambda data, at: str(_INT64.unpack_from(data, at)[0]),
    UINT: lambda data, at: str(_UINT64.unpack_from(data, at)[0]),
    REAL: lambda data, at: real_text(_DOUBLE.unpack_from(data, at)[0]),
    LITERAL: lambda data, at: LITERALS[data[at]],
    _DATE: _date,
    _DATETIME: _moment,
    _TIMESTAMP: _moment,
    _TIME: _time,
}
"""The formatters for the types that have a fixed size."""

FIXED_FOR_LOADING = FIXED | {REAL: _real_with_point}
