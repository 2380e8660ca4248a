"""What a backup says of keys: for people, and as JSON, where bytes are hexadecimal.

    value in a row      for people            JSON
    NULL                NULL                  null
    numbers, texts      as SQL gives them     the same, as a text: nothing is rounded
    bits, other bytes   0x00FF                {"hex": "00FF"}

For people, a text that may be taken for something else, or for more than one, is in quotes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.repository.read.chain_reader import Answer, KeyState
from bkctl.repository.read.row_decoder import Entry
from bkctl.tidb.schema.table_info import Bits
from bkctl.ui.terminal.keys import describe_key, shorten_middle
from bkctl.ui.terminal.output import UNLIMITED_WIDTH, Page

if TYPE_CHECKING:
    from bkctl.repository.read.row_decoder import Row

PAIR_COLUMNS = ("key", "value", "commit_ts", "backup", "table", "row")
"""The names of what `pair_rows` gives."""

_STATES = {
    KeyState.DELETED: "deleted, says {}",
    KeyState.EXPIRED: "expired, says {}",
    KeyState.NOT_FOUND: "not found in {}",
    KeyState.NOT_COVERED: "nobody knows; it is not covered by {}",
}
_LONGEST, _SHORT = 300, 24
_GAP = 2
# What texts have none of: controls but tabs and ends of lines.
_NO_TEXT = re.compile(r"[\x00-\x08\x0e-\x1f]")
_UNCLEAR = re.compile(r'NULL|0x.*|".*|\s.*|.*\s|', re.DOTALL)


def answer_document(entry: Entry, end_ts: int) -> dict[str, object]:
    """An answer as JSON; `end_ts` is the TSO that it is as of."""
    answer = entry.answer
    return {
        "key": answer.key.hex().upper(),
        "state": answer.state.value,
        "value": None if answer.value is None else answer.value.hex().upper(),
        "commit_ts": answer.commit_ts or None,
        "backup": answer.backup or None,
        "end_ts": end_ts,
        "table": entry.table,
        "row": None if entry.row is None else row_document(entry.row),
    }


def print_answer(page: Page, entry: Entry) -> None:
    """Print a key that was found."""
    answer = entry.answer
    value = answer.value or b""
    page.line(page.bold(describe_key(answer.key)))
    if entry.row is None:
        page.line(f"  value   {shown_value(value)}")
    else:
        page.line("  row")
        for line in row_lines(page, entry.row, "    "):
            page.line(line)
    page.line(f"  size    {len(value):,} bytes")
    if answer.commit_ts:
        page.line(f"  since   {answer.commit_ts} ({format_ts(answer.commit_ts)})")
    page.line(f"  backup  {answer.backup}")


def missing_line(answer: Answer, backups: Sequence[str], end_ts: int) -> str:
    """Why there is no value, on one line; `backups` are the chain's, oldest first."""
    what = _STATES[answer.state].format(answer.backup or " → ".join(backups))
    as_of = f" (as of {format_ts(end_ts)})" if end_ts else ""
    reason = f": {answer.remark}" if answer.remark else ""
    return f"{describe_key(answer.key)}: {what}{as_of}{reason}"


def pair_rows(entries: Iterator[Entry]) -> Iterator[tuple[object, ...]]:
    """Keys that were found, as JSON has them."""
    for entry in entries:
        each = entry.answer
        row = None if entry.row is None else row_document(entry.row)
        value = (each.value or b"").hex().upper()
        yield each.key.hex().upper(), value, each.commit_ts or None, each.backup, entry.table, row


def pair_line(page: Page, entry: Entry) -> str:
    """A key with its value, or its row, on one line, which is cut where a terminal ends."""
    key, value = describe_key(entry.answer.key), entry.answer.value or b""
    if entry.row is not None:
        key = shorten_middle(key, page.width // 2)  # the columns of a clustered key are in the row
        return f"{page.bold(key)}  {row_in_line(entry.row, page.width - len(key) - 2)}"
    room = page.width - len(key) - 2
    shown = shown_value(value)
    if len(shown) > room:
        size = f"… ({len(value):,} bytes)"
        shown = shown[: max(0, room - len(size))] + size
    return f"{page.bold(key)}  {shown}"


def shown_value(value: bytes) -> str:
    """A value as text if it is nothing but printable text, else in hexadecimal."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = "\0"
    return text if text.isprintable() else value.hex().upper()


def row_document(row: Row) -> dict[str, object]:
    """A row as JSON."""
    return {name: _document(value) for name, value in row.items()}


def row_lines(page: Page, row: Row, indent: str) -> Iterator[str]:
    """A column a line, or more where a terminal has no room; there, very long values are cut."""
    width = max(map(len, row), default=0) + _GAP
    room = max(page.width - len(indent) - width, _SHORT)
    for name, value in row.items():
        text = _shown(value)
        if page.width < UNLIMITED_WIDTH and len(text) > _LONGEST:
            text = f"{text[:_LONGEST]}… ({len(value or b''):,} bytes)"
        for start in range(0, len(text), room):
            yield f"{indent}{'' if start else name:{width}}{text[start : start + room]}"


def row_in_line(row: Row, room: int) -> str:
    """A row on one line; where it is longer than `room`, long values are cut, and then its end."""
    cells = [(name, _in_line(_shown(value))) for name, value in row.items()]
    line = " ".join(f"{name}={text}" for name, text in cells)
    if len(line) > room:
        line = " ".join(f"{name}={_cut(text, _SHORT)}" for name, text in cells)
    return _cut(line, room)


def _document(value: bytes | None) -> object:
    text = None if value is None else _text_of(value)
    return {"hex": value.hex().upper()} if value is not None and text is None else text


def _shown(value: bytes | None) -> str:
    if value is None:
        return "NULL"
    text = _text_of(value)
    if text is None:
        return "0x" + value.hex().upper()
    return text if text.isprintable() and not _UNCLEAR.fullmatch(text) else _quoted(text)


def _in_line(text: str) -> str:
    return _quoted(text) if " " in text and text[0] != '"' else text


def _text_of(value: bytes) -> str | None:
    """The text that a value is; None for other bytes."""
    if isinstance(value, Bits):
        return None
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return None if _NO_TEXT.search(text) else text


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _cut(text: str, room: int) -> str:
    return text if len(text) <= room else text[: max(room - 1, 0)] + "…"
