"""Build many lines of output at once, from columns of text in NumPy buffers."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from bkctl.codec.string_assembly import concatenated, repeated
from bkctl.codec.strings import I64, U8, ByteStrings, Mask

Piece = ByteStrings | bytes
"""A part of each line: one string per line, or bytes that all lines share."""

_DELETE = 0x7F


def join_lines(pieces: Iterable[Piece], count: int) -> str:
    """Build `count` lines by concatenating the UTF-8 fragments `pieces`, and return all the text.

    A fragment is either constant bytes for every line, or an array with one string per line.
    """
    merged: list[Piece] = []
    for piece in pieces:
        if isinstance(piece, bytes) and merged and isinstance(merged[-1], bytes):
            merged[-1] += piece
        elif len(piece):
            merged.append(piece)
    lines = concatenated(
        *(repeated(piece, count) if isinstance(piece, bytes) else piece for piece in merged)
    )
    return str(lines.data[: int(lines.lengths.sum())].data, "utf-8")


def text_where(text: bytes, is_present: Mask) -> Piece:
    """Return a fragment for `join_lines`: `text` in the lines that `is_present` marks, else ""."""
    if is_present.all():
        return text
    return strings_where(repeated(text, len(is_present)), is_present) if is_present.any() else b""


def strings_where(strings: ByteStrings, is_present: Mask) -> ByteStrings:
    """Return the strings that `is_present` marks, and empty strings in place of the others."""
    if is_present.all():
        return strings
    return ByteStrings(strings.data, strings.starts, strings.lengths * is_present)


def texts_at(texts: Iterable[str], rows: I64, count: int) -> Piece:
    """Return a `join_lines` fragment of `count` strings: `texts` at positions `rows`, else ""."""
    if not len(rows):
        return b""
    found = ByteStrings.of([text.encode() for text in texts])
    starts, lengths = np.zeros(count, np.int64), np.zeros(count, np.int64)
    starts[rows], lengths[rows] = found.starts, found.lengths
    return ByteStrings(found.data, starts, lengths)


def has_marked_byte(strings: ByteStrings, is_marked: Mask) -> Mask:
    """Return a mask of the strings that contain at least one marked byte.

    `is_marked` has one flag for each byte of the concatenated strings.
    """
    found = np.zeros(len(strings), np.bool_)
    if is_marked.any():
        rows = np.flatnonzero(strings.lengths)
        starts = np.cumsum(strings.lengths) - strings.lengths
        found[rows] = np.logical_or.reduceat(is_marked, starts[rows])
    return found


def are_unprintable(data: U8) -> Mask:
    """Return which bytes are not printable ASCII."""
    found: Mask = (data < ord(" ")) | (data >= _DELETE)
    return found


def starting_with(strings: ByteStrings, prefix: bytes) -> Mask:
    """Return which strings start with `prefix`."""
    rows = np.flatnonzero(strings.lengths >= len(prefix))
    for place, byte in enumerate(prefix):
        at_place = strings.data[strings.starts[rows] + place]
        rows = rows[at_place == byte]
    found = np.zeros(len(strings), np.bool_)
    found[rows] = True
    return found
