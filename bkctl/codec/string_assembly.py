"""Build a batch of byte strings from parts of other batches, without a loop per string."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from bkctl.codec.strings import I64, SLACK, ByteStrings, put


def repeated(string: bytes, count: int) -> ByteStrings:
    """Return a batch in which one byte string occurs `count` times."""
    starts = np.zeros(count, np.int64)
    return ByteStrings(np.frombuffer(string, np.uint8), starts, starts + len(string))


def substrings(strings: ByteStrings, firsts: I64 | int, stops: I64) -> ByteStrings:
    """Return the bytes `[firsts[i], stops[i])` of each string `i`, without copying them."""
    return ByteStrings(strings.data, strings.starts + firsts, stops - firsts)


def concatenated(*parts: ByteStrings) -> ByteStrings:
    """Return a batch whose string `i` is the concatenation of string `i` of all `parts`."""
    lengths = parts[0].lengths.copy()
    for part in parts[1:]:
        lengths += part.lengths
    starts = np.cumsum(lengths) - lengths
    data = np.empty(int(lengths.sum()) + len(SLACK), np.uint8)
    at = starts
    for part in parts:
        put(data, at, part)
        at = at + part.lengths
    return ByteStrings(data, starts, lengths)


def replaced(strings: ByteStrings, changes: Sequence[tuple[I64, ByteStrings]]) -> ByteStrings:
    """Return a copy of a batch of byte strings in which some strings are replaced.

    Each of `changes` is a pair of positions in the batch and the new strings for those positions.
    """
    changes = [change for change in changes if len(change[0])]
    if not changes:
        return strings
    if len(changes) == 1 and np.array_equal(changes[0][0], np.arange(len(strings))):
        return changes[0][1]
    order, first = np.arange(len(strings)), len(strings)
    for places, _ in changes:
        order[places] = np.arange(first, first + len(places))
        first += len(places)
    return ByteStrings.joined([strings, *(new for _, new in changes)]).take(order)
