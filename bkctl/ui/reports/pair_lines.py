"""Format batches of key-value pairs as the lines that `scan` prints, one column at a time.

`key_values` defines the formats. Printable ASCII, numbers and hexadecimal are formatted here in
vectorized form, and any other value is passed to the functions of that module.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from bkctl.codec.strings import U8, ByteStrings, Mask
from bkctl.codec.text.escaped import escaped, in_hex
from bkctl.tidb.tablecodec import INDEX_SIZE, MAX_TABLE_ID, RECORD_SIZE, part_of, table_of
from bkctl.tidb.values.int_text import number_texts
from bkctl.tidb.values.json_values import as_json
from bkctl.ui.reports.key_values import format_value, pair_line, value_in_line
from bkctl.ui.terminal.keys import key_text
from bkctl.ui.terminal.output import ROW_SEPARATOR, UNLIMITED_WIDTH, Page
from bkctl.ui.terminal.printable import printable
from bkctl.ui.terminal.text_batches import (
    Piece,
    are_unprintable,
    has_marked_byte,
    join_lines,
    starting_with,
    strings_where,
    text_where,
    texts_at,
)

if TYPE_CHECKING:
    from bkctl.repository.read.row_decoder import DecodedPairs
    from bkctl.tidb.values.table_decoder import ShownColumn

# Fewer lines than this are formatted faster one at a time.
_FEW = 32
_SPACE, _QUOTE, _BACKSLASH = b' "\\'
_quoted = json.encoder.encode_basestring_ascii


def json_lines(found: DecodedPairs, backups: Sequence[str]) -> str:
    """Format each key-value pair as a JSON object, and join the objects with `ROW_SEPARATOR`.

    `backups` holds the names of the backups in the chain, oldest first.
    """
    pairs, count = found.pairs, len(found.pairs)
    has_ts = pairs.commit_ts > 0
    names = ByteStrings.of([_quoted(name).encode() for name in backups])
    pieces: list[Piece] = [
        *(b'{"key": "', in_hex(pairs.keys), b'", "value": "', in_hex(pairs.values)),
        b'", "commit_ts": ',
        strings_where(number_texts(pairs.commit_ts, np.zeros(count, np.bool_)), has_ts),
        text_where(b"null", ~has_ts),
        *(b', "backup": ', names.take(pairs.backups)),
        f', "table": {json.dumps(found.table)}, "row": '.encode(),
    ]
    if found.columns is None:
        pieces.append(b"null")
    else:
        pieces.append(b"{")
        for place, (name, column) in enumerate(found.columns.items()):
            pieces += (f"{', ' if place else ''}{_quoted(name)}: ".encode(), *_json_values(column))
        pieces.append(b"}")
    pieces += (b"}", text_where(ROW_SEPARATOR.encode(), np.arange(count) < count - 1))
    return join_lines(pieces, count)


def _json_values(column: ShownColumn) -> list[Piece]:
    is_plain = _are_plain(column, column.texts.side_by_side())
    rows = np.flatnonzero(~is_plain & ~column.is_null)
    others = map(as_json, column.take(rows).tolist())
    texts = (_quoted(each) if type(each) is str else json.dumps(each) for each in others)
    quote = text_where(b'"', is_plain)
    return [
        *(quote, strings_where(column.texts, is_plain), quote),
        text_where(b"null", column.is_null),
        texts_at(texts, rows, len(is_plain)),
    ]


def _are_plain(column: ShownColumn, data: U8) -> Mask:
    """Return a mask of a column's values that are printable ASCII text and need no escaping.

    `data` has the bytes of all values, concatenated.
    """
    if column.is_bits:
        return np.zeros(len(column.texts), np.bool_)
    is_special = are_unprintable(data) | (data == _QUOTE) | (data == _BACKSLASH)
    return ~has_marked_byte(column.texts, is_special) & ~column.is_null


def print_lines(page: Page, found: DecodedPairs) -> None:
    """Print one line per key-value pair, with the key and its value or decoded table row."""
    keys, values = found.pairs.keys, found.pairs.values
    # Lines are also shortened and styled one at a time; a terminal is slower than that.
    if page.width < UNLIMITED_WIDTH or page.is_styled or len(keys) < _FEW or found.columns == {}:
        for key, value, row in zip(keys.tolist(), values.tolist(), found.rows(), strict=True):
            page.line(pair_line(page, key, value, row))
        return
    pieces = [*_keys(keys), b" "]
    if found.columns is None:
        pieces += (b" ", *_stored_values(values))
    for name, column in (found.columns or {}).items():
        pieces += (f" {printable(name)}=".encode(), *_text_values(column))
    text = join_lines([*pieces, b"\n"], len(keys))
    if found.columns is None and " \n" in text:
        text = "\n".join(map(str.rstrip, text.split("\n")))
    page.write(text)


def _text_values(column: ShownColumn) -> list[Piece]:
    texts, data = column.texts, column.texts.side_by_side()
    is_plain = _are_plain(column, data)
    is_unclear = (
        has_marked_byte(texts, data == _SPACE) | (texts.lengths == 0) | starting_with(texts, b"0x")
    )
    is_unclear |= starting_with(texts, b"NULL") & (texts.lengths == len(b"NULL"))
    rows = np.flatnonzero(~is_plain & ~column.is_null)
    others = map(printable, map(value_in_line, column.take(rows).tolist()))
    quote = text_where(b'"', is_plain & is_unclear)
    return [
        *(quote, strings_where(texts, is_plain), quote),
        text_where(b"NULL", column.is_null),
        texts_at(others, rows, len(texts)),
    ]


def _stored_values(values: ByteStrings) -> list[Piece]:
    """Format a batch of values as text if they are printable UTF-8, and otherwise in hexadecimal.

    Return fragments that `join_lines` concatenates into one string per value.
    """
    data = values.side_by_side()
    is_plain, is_binary = (
        ~has_marked_byte(values, are_unprintable(data)),
        has_marked_byte(values, data < _SPACE),
    )
    rows = np.flatnonzero(~is_plain & ~is_binary)
    others = texts_at(map(format_value, values.take(rows).tolist()), rows, len(values))
    return [strings_where(values, is_plain), in_hex(strings_where(values, is_binary)), others]


def _keys(keys: ByteStrings) -> list[Piece]:
    """Format a batch of sorted keys readably, such as `t100_r500`, as `key_text` does.

    Return fragments that `join_lines` concatenates into one string per key.
    """
    first, last = keys[0], keys[len(keys) - 1]
    if not 0 < (table_of(first) or 0) < MAX_TABLE_ID:
        return [_escaped(keys)]
    part = part_of(first)
    is_usual = np.zeros(len(keys), np.bool_)
    pieces: list[Piece] = []
    if part is not None and part == part_of(last):
        is_row = part.index_id is None
        size = RECORD_SIZE if is_row else INDEX_SIZE
        tails = keys.trimmed(size, 0)
        # The bound of a key range has its own name, and so has a row ID with one more byte.
        is_usual = ~starting_with(tails, b"\xff") & (tails.lengths > (9 if is_row else 0))
        is_number = (tails.lengths == 8) & is_row
        pieces += (
            text_where(key_text(part.prefix).encode(), is_usual | is_number),
            *(text_where(b"_", is_usual), in_hex(strings_where(tails, is_usual))),
            *_row_ids(tails, is_number),
        )
        is_usual |= is_number
    rows = np.flatnonzero(~is_usual)
    return [*pieces, texts_at(map(key_text, keys.take(rows).tolist()), rows, len(keys))]


def _row_ids(handles: ByteStrings, is_number: Mask) -> Iterator[Piece]:
    if is_number.any():
        ids = np.zeros(len(handles), np.int64)
        ids[is_number] = (handles.take(is_number).words(0, ">") ^ np.uint64(1 << 63)).view(np.int64)
        yield strings_where(number_texts(np.abs(ids).view(np.uint64), ids < 0), is_number)


def _escaped(keys: ByteStrings) -> ByteStrings:
    """Return a batch of keys as printable ASCII, escaping other bytes as `escaped` does."""
    data = keys.side_by_side()
    escapes = ByteStrings.of([escaped(bytes([byte])).encode() for byte in range(256)])
    texts = escapes.padded().take(data, axis=0).ravel()
    ends = np.concatenate(([0], np.cumsum(escapes.lengths.take(data))))[np.cumsum(keys.lengths)]
    lengths = np.diff(ends, prepend=0)
    return ByteStrings(texts[texts != 0], ends - lengths, lengths)
