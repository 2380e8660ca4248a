"""Byte strings in the order of their bytes: what neighbours share, and where others belong.

Strings of several lengths are compared with zeros behind the shorter ones. Those that are equal
then may still differ, by their lengths: the shorter one comes first.
"""

from __future__ import annotations

from bisect import bisect_left

import numpy as np

from bkctl.codec.strings import I64, U8, ByteStrings, Mask, as_scalars, folded, shared_bytes


def first_differences(rows: U8, others: U8) -> I64:
    """Where each row first differs from the other one of its number: its width if nowhere."""
    count, width = rows.shape
    if not width:
        return np.zeros(count, np.int64)
    differs = rows != others
    differs[:, -1] = True
    firsts: I64 = differs.argmax(axis=1)
    firsts += (firsts == width - 1) & (rows[:, -1] == others[:, -1])
    return firsts


def common_with_previous(strings: ByteStrings, rows: U8) -> I64:
    """What `ByteStrings.common` is of some strings, which are also given as padded rows."""
    common = np.zeros(len(strings), np.int64)
    common[1:] = first_differences(rows[1:], rows[:-1])
    if strings.width is None:
        np.minimum(common[1:], strings.shorter(), out=common[1:])
    return common


def stable_order(rows: U8) -> I64:
    """The numbers of rows, one at least, in the order of their bytes; equal ones keep theirs.

    Stretches that are in order already are merged. What all rows begin with is not looked at.
    """
    varies = folded(np.bitwise_or, rows) != folded(np.bitwise_and, rows)
    if not varies.any():
        return np.arange(len(rows))
    return np.argsort(as_scalars(rows[:, int(varies.argmax()) :], "S"), kind="stable")


def search(strings: ByteStrings, sought: ByteStrings) -> tuple[I64, Mask]:
    """Where each sought one belongs, before those equal to it, and whether there are such.

    Both are in order, and neither is without strings.
    """
    ends = strings[0], strings[len(strings) - 1], sought[0], sought[len(sought) - 1]
    # What all begin with is not looked at; a byte is left of each, even where they are in no order.
    shortest = min(each.width or int(each.lengths.min()) for each in (strings, sought))
    skipped = min(shared_bytes(min(ends), max(ends)), shortest - 1)
    if skipped < 0:
        at, unsure = np.zeros(len(sought), np.int64), np.arange(len(sought))
        is_there = np.zeros(len(sought), np.bool_)
    else:
        at = (
            strings.trimmed(skipped, 0).scalars().searchsorted(sought.trimmed(skipped, 0).scalars())
        )
        found = strings.take(np.minimum(at, len(strings) - 1))
        is_there = found.scalars() == sought.scalars()
        unsure = np.flatnonzero(is_there & (found.lengths != sought.lengths))
    for number in unsure.tolist():
        string = sought[number]
        place = at[number] = bisect_left(strings, string, int(at[number]))
        is_there[number] = place < len(strings) and strings[place] == string
    return at, is_there
