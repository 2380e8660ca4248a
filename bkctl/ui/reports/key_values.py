"""Format key-value pairs and table rows from a backup as text and as JSON.

    value in a row      text                  JSON
    NULL                NULL                  null
    numbers, strings    as SQL shows them     the same, as a string, so nothing is rounded
    bits, other bytes   0x00FF                {"hex": "00FF"}

In JSON, raw keys and values are hexadecimal. In text output, a string is quoted if it could be
mistaken for another type or for several values.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.repository.read.chain_reader import Answer, KeyState
from bkctl.tidb.values.json_values import as_json, as_text
from bkctl.ui.terminal.keys import describe_key, key_text, shorten_middle
from bkctl.ui.terminal.output import UNLIMITED_WIDTH, Page
from bkctl.ui.terminal.printable import printable

if TYPE_CHECKING:
    from bkctl.repository.read.row_decoder import Entry, Row

_STATES = {
    KeyState.DELETED: "deleted, according to {}",
    KeyState.EXPIRED: "expired, according to {}",
    KeyState.NOT_FOUND: "not found in {}",
    KeyState.NOT_COVERED: "unknown, because the key is not covered by {}",
}
_LONGEST, _SHORT = 300, 24
_GAP = 2
_UNCLEAR = re.compile(r'NULL|0x.*|".*|\s.*|.*\s|', re.DOTALL)


def answer_document(entry: Entry, end_ts: int) -> dict[str, object]:
    """Return a JSON object that describes one key that was looked up in a backup, and its value.

    `end_ts` is the TSO as of which the key was read.
    """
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
    """Print a key that was found in a backup, with its value or decoded table row.

    The output also shows the value's size, its commit timestamp and the backup that holds it.
    """
    answer = entry.answer
    value = answer.value or b""
    page.line(page.bold(key_text(answer.key)))
    if entry.row is None:
        page.line(f"  value   {format_value(value)}")
    else:
        page.line("  row")
        for line in row_lines(page, entry.row, "    "):
            page.line(line)
    page.line(f"  size    {len(value):,} bytes")
    if answer.commit_ts:
        page.line(f"  since   {answer.commit_ts} ({format_ts(answer.commit_ts)})")
    page.line(f"  backup  {answer.backup}")


def missing_line(answer: Answer, backups: Sequence[str], end_ts: int) -> str:
    """Return a message that says why a key lookup in a backup found no value.

    `backups` holds the names of the backups in the chain that was searched, oldest first.
    """
    what = _STATES[answer.state].format(answer.backup or " → ".join(backups))
    as_of = f" (as of {format_ts(end_ts)})" if end_ts else ""
    reason = f": {answer.remark}" if answer.remark else ""
    return f"{describe_key(answer.key)}: {what}{as_of}{reason}"


def pair_line(page: Page, raw_key: bytes, value: bytes, row: Row | None) -> str:
    """Format a key from a backup and its value as one line that fits the terminal's width.

    If the value was decoded as a TiDB table row, the row's columns are shown instead of the raw
    value.
    """
    key = key_text(raw_key)
    if row is not None:
        key = shorten_middle(key, page.width // 2)  # the columns of a clustered key are in the row
        return f"{page.bold(key)}  {row_in_line(row, page.width - len(key) - 2)}"
    room = page.width - len(key) - 2
    text = format_value(value)
    if len(text) > room:
        size = f"… ({len(value):,} bytes)"
        text = text[: max(0, room - len(size))] + size
    return f"{page.bold(key)}  {text}"


def format_value(value: bytes) -> str:
    """Format a value as text if it is printable UTF-8, and otherwise in hexadecimal."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = "\0"
    return text if text.isprintable() else value.hex().upper()


def row_document(row: Row) -> dict[str, object]:
    """Return a table row as a JSON object that maps column names to values."""
    return {name: as_json(value) for name, value in row.items()}


def row_lines(page: Page, row: Row, indent: str) -> Iterator[str]:
    """Format a decoded TiDB table row for display, yielding the name and value of each column.

    Each column starts a new line. On a terminal, long values are wrapped or truncated.
    """
    width = max(map(len, row), default=0) + _GAP
    room = max(page.width - len(indent) - width, _SHORT)
    for name, value in row.items():
        text = _format_column_value(value)
        if page.width < UNLIMITED_WIDTH and len(text) > _LONGEST:
            text = f"{text[:_LONGEST]}… ({len(value or b''):,} bytes)"
        for start in range(0, len(text), room):
            yield f"{indent}{'' if start else printable(name):{width}}{text[start : start + room]}"


def row_in_line(row: Row, room: int) -> str:
    """Format a table row as one line of at most `room` characters.

    Long column values are truncated first.
    """
    cells = [(printable(name), value_in_line(value)) for name, value in row.items()]
    line = " ".join(f"{name}={text}" for name, text in cells)
    if len(line) > room:
        line = " ".join(f"{name}={_cut(text, _SHORT)}" for name, text in cells)
    return _cut(line, room)


def _format_column_value(value: bytes | None) -> str:
    if value is None:
        return "NULL"
    text = as_text(value)
    if text is None:
        return "0x" + value.hex().upper()
    return text if text.isprintable() and not _UNCLEAR.fullmatch(text) else _quoted(text)


def value_in_line(value: bytes | None) -> str:
    """Format a column's value for a line of several values, which spaces separate."""
    text = _format_column_value(value)
    return _quoted(text) if " " in text and text[0] != '"' else text


def _quoted(text: str) -> str:
    return printable(json.dumps(text, ensure_ascii=False))


def _cut(text: str, room: int) -> str:
    return text if len(text) <= room else text[: max(room - 1, 0)] + "…"
