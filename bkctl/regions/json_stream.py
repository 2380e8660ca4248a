"""Parses a JSON document of any length incrementally, with one value and one chunk in memory.

Similar list elements are passed in batches, as text, to a faster parser. The end of a batch is
guessed, and the parser confirms the guess: if the text parses as a list, it consists of complete
elements, because all elements before it were complete.

Python's own decoder parses single values, so the accepted syntax is the same as elsewhere. A value
that merely continues in the next chunk is distinguished from invalid JSON by where the decoder
stops: at the end of the buffer, or inside an unterminated string.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from bkctl.errors import RegionMapError

# No value in a Region map is longer than this; invalid JSON is detected within this length.
MAX_VALUE = 16 << 20
_CHUNK = 1 << 18
# The number of bytes needed to distinguish UTF-8, UTF-16 and UTF-32.
_ENCODING_BYTES = 4
# The error for a truncated literal or number is at most this far from the end of the buffer.
_LONGEST_WORD = 16
# The maximum number of lines of other text before the document.
_LINES_AROUND = 1000
# The number of characters passed to the faster parser at a time.
_BATCH_CHARS = 1 << 16
_OPEN_TEXT = "Unterminated string"
_SPACES = " \t\n\r"
_SPACE = re.compile(f"[{_SPACES}]*")


class JsonStream:
    """A streaming JSON parser for Region maps that are too large to hold in memory as text.

    Invalid JSON raises RegionMapError. Its message starts with the input's name (`source`) and ends
    with a remedy (`advice`), both of which are passed to the constructor.
    """

    def __init__(self, pieces: Iterable[bytes], source: str, advice: str) -> None:
        """Prepare to read a JSON document from the chunks of bytes in `pieces`.

        The encoding may be UTF-8, UTF-16 or UTF-32, with or without a BOM.
        """
        self._texts = _decoded(pieces)
        self._source, self._advice = source, advice
        self._buffer, self._at, self._ended = "", 0, False
        self._lines_before, self._columns_before = 0, 0
        self._careful_to = 0
        self._scan = json.JSONDecoder(parse_constant=self._reject_constant).raw_decode

    def skip_to(self, beginning: re.Pattern[str]) -> None:
        """Skip leading text, such as a tool's log lines, to reach the JSON document.

        Find the first line that starts with a match of `beginning`, and continue right after the
        match. If none of the first few lines matches, skip nothing.
        """
        self.peek()
        at = self._at
        for _ in range(_LINES_AROUND):
            if found := beginning.match(self._buffer, at):
                self._at = found.end()
                return
            if not (at := self._buffer.find("\n", at) + 1):
                return

    def peek(self) -> str:
        """Return the next non-whitespace character, or "" at the end of the input."""
        if (found := self._buffer[self._at : self._at + 1]) and found not in _SPACES:
            return found
        while True:
            match = _SPACE.match(self._buffer, self._at)
            self._at = match.end() if match else self._at
            if self._at < len(self._buffer):
                return self._buffer[self._at]
            if not self._more():
                return ""

    def value(self) -> object:
        """Parse and return the next complete value."""
        self.peek()
        while True:
            try:
                value, end = self._scan(self._buffer, self._at)
            except json.JSONDecodeError as e:
                is_cut = e.msg.startswith(_OPEN_TEXT) or e.pos + _LONGEST_WORD > len(self._buffer)
                if not is_cut or not self._more():
                    raise self._syntax_error(e.msg, e.pos) from None
            except RecursionError:
                raise self._error("the JSON is nested too deeply to be a Region map") from None
            except ValueError:
                raise self._error(
                    "invalid Region map: a number in the JSON is far too long"
                ) from None
            else:
                # A number may continue in the next chunk.
                if end < len(self._buffer) or not self._more():
                    self._at = end
                    return value

    def members(self) -> Iterator[str]:
        """Yield the member names of the next object; the caller must read each member's value."""
        self._take("{", "Expecting value")
        if self.peek() == "}":
            self._at += 1
            return
        while True:
            if self.peek() != '"':
                raise self._syntax_error(
                    "Expecting property name enclosed in double quotes", self._at
                )
            name = str(self.value())
            self._take(":", "Expecting ':' delimiter")
            yield name
            if not self._has_next("}"):
                return

    def elements[Element](
        self,
        some: re.Pattern[str],
        read_some: Callable[[str], list[Element] | None],
        read_one: Callable[[object, int], Element],
    ) -> list[Element]:
        """Parse the JSON list that comes next, and return its elements converted by the callbacks.

        For speed, several elements are converted at once where possible:

        - `some`: a regular expression that finds such a run of elements, as its group 1. It may
          guess wrong about where an element ends.
        - `read_some(text)`: converts the run, passed as the text of a JSON list. If it returns
          None, the elements are converted one at a time.
        - `read_one(element, index)`: converts a single parsed element.
        """
        found: list[Element] = []
        self._take("[", "Expecting value")
        if self.peek() == "]":
            self._at += 1
            return found
        while True:
            read = None
            if self._at >= self._careful_to:
                # If the fast path fails, elements are parsed one by one up to this position.
                self._careful_to = min(len(self._buffer), self._at + _BATCH_CHARS)
                if match := some.match(self._buffer, self._at, self._careful_to):
                    self._careful_to = match.end(1)
                    read = read_some(f"[{match[1]}]")
            if read is None:
                found.append(read_one(self.value(), len(found)))
            else:
                found += read
                self._at = self._careful_to
            if not self._has_next("]"):
                return found

    def has_next_object(self, beginning: re.Pattern[str]) -> bool:
        """Return whether another JSON object follows a document; otherwise, the input must end.

        Text on later lines, such as a tool's log output, is allowed unless it looks like more JSON,
        whose start `beginning` recognizes. Raise RegionMapError for any other text.
        """
        before = self._buffer[: self._at]
        if (following := self.peek()) in ("", "{"):
            return bool(following)
        is_below = "\n" in self._buffer[len(before) : self._at] or before.endswith("\n")
        is_json = self.peek() in "]},:" or beginning.match(self._buffer, self._at)
        if not is_below or is_json:
            raise self._syntax_error("Extra data", self._at)
        return False

    def _has_next(self, closing: str) -> bool:
        """Consume a comma or the closing bracket, and return whether another item follows."""
        found = self.peek()
        if found not in {closing, ","}:
            raise self._syntax_error("Expecting ',' delimiter", self._at)
        self._at += 1
        return found == ","

    def _take(self, wanted: str, message: str) -> None:
        if self.peek() != wanted:
            raise self._syntax_error(message, self._at)
        self._at += 1

    def _more(self) -> bool:
        """Drop the consumed text and refill the buffer; return False at the end of the input."""
        if self._ended:
            return False
        gone, self._buffer = self._buffer[: self._at], self._buffer[self._at :]
        self._at = 0
        self._careful_to -= len(gone)
        self._count(gone)
        if len(self._buffer) > MAX_VALUE:
            raise self._error(
                f"invalid Region map: a JSON value is longer than {MAX_VALUE >> 20} MiB"
            )
        texts, wanted = [self._buffer], max(_CHUNK, len(self._buffer))
        while wanted > 0:
            try:
                text = next(self._texts, "")
            except UnicodeDecodeError:
                raise self._error("invalid JSON: the content is not UTF-8 text") from None
            if not text:
                self._ended = True
                break
            texts.append(text)
            wanted -= len(text)
        self._buffer = "".join(texts)
        return len(texts) > 1

    def _count(self, text: str) -> None:
        lines = text.count("\n")
        self._lines_before += lines
        after = len(text) - text.rfind("\n") - 1
        self._columns_before = after if lines else self._columns_before + len(text)

    def _syntax_error(self, message: str, position: int) -> RegionMapError:
        self._count(self._buffer[:position])
        line, column = self._lines_before + 1, self._columns_before + 1
        return self._error(f"invalid JSON at line {line} column {column} ({message})")

    def _reject_constant(self, name: str) -> object:
        raise self._error(f"{name} is not a valid JSON number")

    def _error(self, json_problem: str) -> RegionMapError:
        return RegionMapError(f"{self._source}: {json_problem}; {self._advice}")


def _decoded(pieces: Iterable[bytes]) -> Iterator[str]:
    """Detect the encoding from the first bytes, and yield the decoded text in non-empty chunks."""
    head, rest = b"", iter(pieces)
    while len(head) < _ENCODING_BYTES and (piece := next(rest, b"")):
        head += piece
    # As in `json.loads`, a lone surrogate passes here; it is rejected later if it matters.
    decoder = codecs.getincrementaldecoder(json.detect_encoding(head))("surrogatepass")
    for piece in chain([head], rest):
        if text := decoder.decode(piece):
            yield text
    if text := decoder.decode(b"", final=True):
        yield text
