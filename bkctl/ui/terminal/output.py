"""Where results go: stdout, as one JSON document, as CSV, or as text for people."""

from __future__ import annotations

import csv
import io
import itertools
import json
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from bkctl.ui.terminal import quiet, redaction
from bkctl.ui.terminal.printable import printable

# Wider than any line: nothing is cut where no screen asks for it.
UNLIMITED_WIDTH = 1 << 30
_MAX_UNUSED = 16
_MOST_IN_FLOAT = 1 << 53
_PIECES = 4096
_quoted = json.encoder.encode_basestring_ascii


def exact(value: object) -> object:
    """The document, in which large numbers are there as text, too: `end_ts` also as `end_ts_text`.

    What reads JSON with floats, as jq 1.6 does, rounds timestamps.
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


def print_json(document: object) -> None:
    """Print exactly one JSON document on stdout."""
    # Piece by piece: it may be as large as a repository has backups, or a backup ranges.
    pieces = json.JSONEncoder(indent=2).iterencode(redaction.document(exact(document)))
    while batch := "".join(itertools.islice(pieces, _PIECES)):
        sys.stdout.write(batch)
    sys.stdout.write("\n")


class OutputRows(Struct, frozen=True):
    """Objects for JSON that all have the same names, `columns`; each row has their values."""

    columns: Sequence[str]
    rows: Iterable[Sequence[object]]

    def lines(self) -> Iterator[str]:
        """Each as JSON on one line."""
        members = ", ".join(f"{_quoted(name).replace('%', '%%')}: %s" for name in self.columns)
        line = f"{{{members}}}"
        for row in redaction.rows(self.columns, self.rows):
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
    # Of most rows that are many, some values are none.
    return "null" if value is None else json.dumps(value)


def print_json_lists(lists: Iterable[tuple[str, OutputRows]]) -> None:
    """Print one JSON object of lists on stdout, an entry a line, each as it comes."""
    write = sys.stdout.write
    write("{")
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
    """Text for people on stdout: `width` columns, in bold and dim type where `is_styled`.

    Lines are printable, whatever they are made of: styles are only those that the page gave.
    """

    width: int
    is_styled: bool
    _styled: list[str] = []

    @classmethod
    def of_stdout(cls) -> Page:
        """As wide as the terminal (or $COLUMNS); unlimited and plain for files and pipes.

        What the encoding of stdout lacks is replaced from here on, not an error.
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
        """Print one line; a terminal wraps it where it must."""
        if not self._styled:
            self._write(_shown(text))
            return
        shown, unused = [], []
        for piece in self._styled:
            before, found, after = text.partition(piece)
            if found:
                shown += [_shown(before), piece]
                text = after
            else:
                unused.append(piece)
        self._styled[:] = unused[-_MAX_UNUSED:]
        shown.append(_shown(text))
        self._write("".join(shown))

    @staticmethod
    def _write(line: str) -> None:
        line = line.rstrip() + "\n"
        if not quiet.hold(line, is_answer=True):
            sys.stdout.write(line)

    def bold(self, text: str) -> str:
        """The text in bold type, for a line to come soon."""
        return self._style("\x1b[1m", text)

    def dim(self, text: str) -> str:
        """The text in dim type, for a line to come soon."""
        return self._style("\x1b[2m", text)

    def _style(self, begin: str, text: str) -> str:
        if not self.is_styled:
            return text
        piece = f"{begin}{_shown(text)}\x1b[0m"
        self._styled.append(piece)
        return piece


def _shown(text: str) -> str:
    return printable(redaction.text(text))
