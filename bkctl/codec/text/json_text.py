"""Parse untrusted JSON with limits on its size, number of values and nesting depth.

A few bytes of JSON can become an object of a hundred bytes in memory, so a byte limit alone is not
enough. Every error is a ValueError. A JsonLimitError says which limit was exceeded.
"""

from __future__ import annotations

import itertools
import json
import re
from array import array
from collections.abc import Iterator

from bkctl.codec.stream import ByteStream

MAX_ENTRIES = 1 << 21
"""The maximum total number of list entries that are kept from one JSON document.

It is larger than the number of Regions in any cluster.
"""

_MAX_SCALAR_BYTES = 1 << 20
MAX_VALUES = 100_000
_MAX_DEPTH = 64
_MAX_MEMBERS = 1000
_STRING = rb'"[^"\\]*(?:\\.[^"\\]*)*"'
# An object without nested objects or lists, which is what most list entries are.
_FLAT = re.compile(rb'\{[^{}\[\]"]*(?:' + _STRING + rb'[^{}\[\]"]*)*\}', re.DOTALL)
# Consecutive entries of that kind, which are parsed together.
_FLAT_RUN = re.compile(_FLAT.pattern + rb"(?:\s*,\s*" + _FLAT.pattern + rb"){0,255}", re.DOTALL)
_RUN_BYTES = 64 << 10
_NUMBERS = re.compile(rb"[\d\s,]*")
# A lone quote begins a string that has not ended yet.
_TOKEN = re.compile(_STRING + rb'|[{}\[\],:"]', re.DOTALL)
_SPACE = b" \t\r\n"


class JsonLimitError(ValueError):
    """A JSON document exceeds a limit on size, number of values or nesting depth."""


def loads(data: bytes, most: int = MAX_VALUES) -> object:
    """Parse a JSON document, rejecting one that is too large.

    The document may contain at most `most` values and at most `most` object keys.
    """
    values = sum(map(data.count, (b",", b"[", b"{")))
    if values > most:
        raise JsonLimitError(
            f"the JSON document has {values} values, more than the limit of {most}"
        )
    try:
        value: object = _DECODER.decode(data.decode(json.detect_encoding(data), "surrogatepass"))
    except RecursionError:
        raise JsonLimitError("the JSON document is nested far too deeply") from None
    return value


def _parse_int(digits: str) -> int | float:
    """Parse an integer in a JSON document.

    A number that exceeds 64 bits is returned as a float, so that integer fields reject it.
    """
    number = int(digits)
    return number if -(1 << 63) <= number < 1 << 64 else float(digits)


_DECODER = json.JSONDecoder(parse_int=_parse_int)


class RawList:
    """A JSON list whose entries are kept as unparsed text in one buffer, to save memory.

    It is empty if the list was too large and was skipped.
    """

    def __init__(self) -> None:
        self._written = bytearray()
        self._ends = array("Q")
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def append(self, written: bytes, count: int) -> None:
        """Append the JSON text of `count` list entries, without parsing it."""
        self._written += written
        self._ends.append(len(self._written))
        self._count += count

    def clear(self) -> None:
        self._written.clear()
        del self._ends[:]
        self._count = 0

    @property
    def size(self) -> int:
        """The total length in bytes of the JSON text of this list's entries."""
        return len(self._written)

    def batches(self) -> Iterator[list[object]]:
        """Parse the entries of this JSON list, a few at a time."""
        for start, end in itertools.pairwise(itertools.chain([0], self._ends)):
            batch = loads(b"[%b]" % bytes(self._written[start:end]))
            if not (isinstance(batch, list) and batch):
                raise ValueError("invalid JSON: a list has an empty entry")
            yield batch


def read_members(
    stream: ByteStream, list_bytes: int, unread: bytes = b""
) -> Iterator[tuple[str, object]]:
    """Read a JSON object from `stream`, and yield the name and value of each field.

    A list is yielded unparsed, as a RawList. It is left empty if it is larger than `list_bytes`.

    Raises ValueError if the stream is not exactly one JSON object, or if the lists that are kept
    have more than MAX_ENTRIES entries in total. Within a value, a long list of numbers that follows
    the text `unread` is left empty too.
    """
    text, entries = _Text(stream, unread), 0
    text.expect(b"{")
    if text.next_byte() == b"}":
        text.expect(b"}")
    else:
        for count in itertools.count(1):
            if count > _MAX_MEMBERS:
                raise JsonLimitError(
                    f"the JSON object has more than the limit of {_MAX_MEMBERS} fields"
                )
            key = loads(text.value())
            if not isinstance(key, str):
                raise ValueError("invalid JSON: a field name is not a string")
            text.expect(b":")
            if text.next_byte() == b"[":
                kept = _read_list(text, list_bytes, MAX_ENTRIES - entries)
                entries += len(kept)
                yield key, kept
            else:
                yield key, loads(text.value())
            if text.expect(b",}") == b"}":
                break
    if text.next_byte():
        raise ValueError("unexpected data follows the JSON object")


def _read_list(text: _Text, list_bytes: int, entries: int) -> RawList:
    kept, is_kept = RawList(), True
    text.expect(b"[")
    if text.next_byte() == b"]":
        text.expect(b"]")
        return kept
    while True:
        written, count = text.entries()
        if is_kept and kept.size + len(written) > list_bytes:
            is_kept = False
            kept.clear()
        if is_kept:
            kept.append(written, count)
            if len(kept) > entries:
                raise JsonLimitError(
                    f"the JSON document's lists have more than {MAX_ENTRIES} entries"
                )
        if text.expect(b",]") == b"]":
            return kept


class _Text:
    """A reader that steps through the JSON text in a stream, buffering only as much as it needs."""

    def __init__(self, stream: ByteStream, unread: bytes) -> None:
        self._stream, self._unread = stream, unread
        self._data, self._at = b"", 0

    def next_byte(self) -> bytes:
        """Return the next non-whitespace byte without consuming it, or b"" at the end."""
        while True:
            while self._at < len(self._data) and self._data[self._at] in _SPACE:
                self._at += 1
            if self._at < len(self._data) or not self._read_more():
                return self._data[self._at : self._at + 1]

    def expect(self, wanted: bytes) -> bytes:
        """Consume and return the next non-whitespace byte, which must be one of `wanted`."""
        found = self.next_byte()
        if not found or found not in wanted:
            raise ValueError(f"invalid JSON: expected one of the characters {wanted.decode()!r}")
        self._at += 1
        return found

    def entries(self) -> tuple[bytes, int]:
        """Consume one or more list entries, and return their text and at least their number."""
        self.next_byte()
        if (run := _FLAT_RUN.match(self._data, self._at, self._at + _RUN_BYTES)) is None:
            return self.value(), 1
        self._at = run.end()
        return run[0], run[0].count(b"{")

    def _drop_numbers(self, at: int) -> int:
        """Remove a long run of numbers at position `at` from the buffer; return that position."""
        offset, is_long = at - self._at, False
        while numbers := _NUMBERS.match(self._data, self._at + offset):
            has_ended = numbers.end() < len(self._data)
            if is_long := is_long or len(numbers[0]) > _RUN_BYTES:
                self._data = self._data[: numbers.start()] + self._data[numbers.end() :]
            if has_ended or not self._read_more():
                break
        return self._at + offset

    def value(self) -> bytes:
        """Consume the next JSON value and return its text without parsing or validating it."""
        if not self.next_byte():
            raise ValueError("the JSON document is truncated")
        flat = _FLAT.match(self._data, self._at)
        end = flat.end() if flat is not None else self._find_value_end()
        start, self._at = self._at, end
        if end - start > _MAX_SCALAR_BYTES:
            raise JsonLimitError(
                f"a JSON value of {end - start} bytes is too long: the limit is "
                f"{_MAX_SCALAR_BYTES} bytes"
            )
        return self._data[start:end].rstrip(_SPACE)

    def _find_value_end(self) -> int:
        depth, at = 0, self._at
        while True:
            token = _TOKEN.search(self._data, at)
            if token is None or token.group() == b'"':
                if len(self._data) - self._at > _MAX_SCALAR_BYTES:
                    raise JsonLimitError(
                        f"a JSON value is too long: the limit is {_MAX_SCALAR_BYTES} bytes"
                    )
                value_start, searched = self._at, at
                if not self._read_more():
                    return len(self._data)
                at = searched - value_start + self._at
                continue
            at, found = token.end(), token.group()
            if found in (b"{", b"["):
                depth += 1
                if self._unread and self._data.endswith(self._unread, 0, at):
                    at = self._drop_numbers(at)
                if depth > _MAX_DEPTH:
                    raise JsonLimitError("the JSON document is nested far too deeply")
            elif found in (b"}", b"]"):
                depth -= 1
                if depth <= 0:
                    return token.end() if depth == 0 else token.start()
            elif depth == 0:
                # A comma or a colon ends a value, and a string is a complete value.
                return token.end() if found[:1] == b'"' else token.start()

    def _read_more(self) -> bool:
        piece = bytes(self._stream.peek())
        if not piece:
            return False
        self._stream.skip(len(piece))
        self._data, self._at = self._data[self._at :] + piece, 0
        return True
