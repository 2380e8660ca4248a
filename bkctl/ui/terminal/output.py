"""Write command results to stdout as JSON, CSV or human-readable text."""

from __future__ import annotations

import csv
import io
import itertools
import json
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct

from bkctl.ui.terminal import quiet, redaction
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.printable import printable

# Wider than any line, so that output to a file or pipe is never truncated.
UNLIMITED_WIDTH = 1 << 30
ROW_SEPARATOR = ",\n    "
_MAX_UNUSED = 16
_MOST_IN_FLOAT = 1 << 53
_PIECES = 4096
_quoted = json.encoder.encode_basestring_ascii


def exact(value: object) -> object:
    """Return a copy of a JSON document in which large integer fields are repeated as strings.

    For example, an `end_ts` above 2^53 is repeated as `end_ts_text`. Tools that parse JSON numbers
    as floats, such as jq 1.6, would otherwise round timestamps.
    """
    if isinstance(value, dict):
        found: dict[str, object] = {}
        for name, each in value.items():
            found[name] = exact(each)
            if type(each) is int and each > _MOST_IN_FLOAT:
                found[f"{name}_text"] = str(each)
        return found
    if isinstance(value, list | tuple):
        return [exact(each) for each in value]
    return value


def print_json(document: Any, data: Mapping[str, object] | None = None) -> None:
    """Print exactly one JSON document on stdout.

    `data` has further fields, which the user has asked for. They are printed as they are.
    """
    document = redaction.document(document)
    document = exact(document if data is None else {**data, **document})
    # Write in chunks, because the document grows with the number of backups or ranges.
    pieces = json.JSONEncoder(indent=2).iterencode(document)
    while batch := "".join(itertools.islice(pieces, _PIECES)):
        sys.stdout.write(batch)
    sys.stdout.write("\n")


class OutputRows(Struct, frozen=True):
    """Tabular data to be printed as JSON objects, one object per row.

    `columns` holds the field names, and each row holds the values in the same order. The
    columns in `data` are what the user has asked for. They are printed as they are, and must not
    contain marked text.
    """

    columns: Sequence[str]
    rows: Iterable[Sequence[object]]
    data: Sequence[str] = ()

    def lines(self) -> Iterator[str]:
        """Yield each row as a JSON object on one line."""
        members = ", ".join(f"{_quoted(name).replace('%', '%%')}: %s" for name in self.columns)
        line = f"{{{members}}}"
        for row in redaction.rows(self.columns, self.rows, self.data):
            yield line % tuple(
                [
                    _quoted(value)
                    if type(value) is str
                    else value
                    if type(value) is int
                    else _encoded(value)
                    for value in row
                ]
            )


def _encoded(value: object) -> str:
    # None is common in large outputs, so avoid the cost of json.dumps for it.
    return "null" if value is None else json.dumps(value)


class FormattedRows(Struct, frozen=True):
    """Rows that are already formatted as JSON objects, in non-empty chunks; not redacted.

    `ROW_SEPARATOR` is between the rows of a chunk.
    """

    chunks: Iterable[str]

    def lines(self) -> Iterator[str]:
        """Yield the chunks of preformatted JSON rows."""
        return iter(self.chunks)


def print_json_lists(
    lists: Iterable[tuple[str, OutputRows | FormattedRows]],
    fields: Mapping[str, object] | None = None,
) -> None:
    """Print a JSON object whose fields are lists of rows, writing to stdout as the rows arrive.

    `lists` holds each field's name and its rows. Each row is printed on its own line. `fields` are
    further fields, which are small.
    """
    write = sys.stdout.write
    write("{")
    for name, value in redaction.document(dict(fields or {})).items():
        write(f"\n  {_quoted(name)}: {json.dumps(exact(value))},")
    separator = ""
    for name, rows in lists:
        write(f"{separator}\n  {_quoted(name)}: [")
        separator = ""
        for line in rows.lines():
            write(f"{separator}\n    {line}")
            separator = ","
        write("\n  ]" if separator else "]")
        separator = ","
    write("\n}\n")


def print_csv(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print rows as CSV on stdout, None as an empty field."""
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(header)
    writer.writerows(
        [printable(value) if isinstance(value, str) else value for value in row]
        for row in redaction.rows(header, rows)
    )


class Page(Struct, frozen=True):
    """A printer of human-readable command output on stdout.

    It knows the output's width in characters. Bold and dim text are used only if `is_styled` is
    true. All other control characters are escaped.
    """

    width: int
    is_styled: bool
    _styled: list[str] = []

    @classmethod
    def of_stdout(cls) -> Page:
        """Create a writer for stdout that is as wide as the terminal or $COLUMNS.

        Output to a pipe or file has no styles, and no width limit unless $COLUMNS is set. This also
        makes stdout replace characters that it cannot encode instead of raising an error.
        """
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="replace")
        is_terminal = sys.stdout.isatty()
        is_bounded = is_terminal or "COLUMNS" in os.environ
        return cls(
            shutil.get_terminal_size().columns if is_bounded else UNLIMITED_WIDTH,
            is_terminal and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb",
        )

    def line(self, text: str) -> None:
        """Print one line, redacted and escaped, leaving any wrapping to the terminal."""
        if not self._styled:
            self._write(redaction.shown(text))
            return
        segments, unused = [], []
        for piece in self._styled:
            before, found, after = text.partition(piece)
            if found:
                segments += [redaction.shown(before), piece]
                text = after
            else:
                unused.append(piece)
        self._styled[:] = unused[-_MAX_UNUSED:]
        segments.append(redaction.shown(text))
        self._write("".join(segments))

    def limited[Item](self, items: Sequence[Item], most: int, noun: str = "") -> Iterator[Item]:
        """Yield the first `most` items for the caller to print, and then print how many remain."""
        yield from items[:most]
        self.rest(len(items) - most, noun)

    def rest(self, count: int, noun: str = "") -> None:
        """Print that `count` more items are only in the JSON output, if `count` is positive."""
        if count > 0:
            more = format_count(count, f"more {noun}") if noun else f"{count:,} more"
            self.line(f"  and {more} (see --json)")

    def _write(self, line: str) -> None:
        self.write(line.rstrip() + "\n")

    @staticmethod
    def write(lines: str) -> None:
        """Print complete lines that are already escaped. They are not redacted."""
        if not quiet.hold(lines, is_answer=True):
            sys.stdout.write(lines)

    def bold(self, text: str) -> str:
        """Return `text` with the ANSI codes for bold, or unchanged if this Page has no styles.

        Use the result in the next call of `Page.line`. That method escapes any ANSI codes that this
        Page did not just create.
        """
        return self._style("\x1b[1m", text)

    def dim(self, text: str) -> str:
        """Return `text` with the ANSI codes for dim text, or unchanged if this Page has no styles.

        Use the result in the next call of `Page.line`. That method escapes any ANSI codes that this
        Page did not just create.
        """
        return self._style("\x1b[2m", text)

    def _style(self, begin: str, text: str) -> str:
        if not self.is_styled:
            return text
        piece = f"{begin}{redaction.shown(text)}\x1b[0m"
        self._styled.append(piece)
        return piece
