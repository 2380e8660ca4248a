"""Sort, search and compare batches of byte strings, and find common prefixes of neighbours.

Strings of different lengths are padded with zeros for comparison. If they then compare equal, the
shorter one sorts first.
"""

from __future__ import annotations

from bisect import bisect_left

import numpy as np

from bkctl.codec.strings import (
    I64,
    U8,
    ByteStrings,
    Mask,
    as_scalars,
    by_length,
    folded,
    gather,
    pads_well,
    shared_bytes,
)

_FIRST_COMPARED = 64


def first_differences(rows: U8, others: U8) -> I64:
    """Compare two byte matrices row by row, and return the first differing column of each row.

    For a pair of equal rows, the result is the number of columns.
    """
    count, width = rows.shape
    if not width:
        return np.zeros(count, np.int64)
    differs = rows != others
    differs[:, -1] = True
    firsts: I64 = differs.argmax(axis=1)
    firsts += (firsts == width - 1) & (rows[:, -1] == others[:, -1])
    return firsts


def common_with_previous(strings: ByteStrings) -> I64:
    """Return the length of the prefix that each byte string shares with the string before it."""
    common = np.zeros(len(strings), np.int64)
    if pads_well(strings):
        rows = strings.padded()
        common[1:] = first_differences(rows[1:], rows[:-1])
    else:
        # Each round compares twice as many bytes, of only the pairs that are equal so far.
        data, starts, lengths = strings.data, strings.starts, strings.lengths
        index, done, step = np.arange(1, len(strings)), 0, _FIRST_COMPARED
        while len(index):
            sizes = np.minimum(np.minimum(lengths[index], lengths[index - 1]) - done, step)
            pair = (ByteStrings(data, starts[at] + done, sizes) for at in (index, index - 1))
            same = np.minimum(first_differences(*(each.padded() for each in pair)), sizes)
            common[index] += same
            index, done, step = index[same == step], done + step, 2 * step
    if strings.width is None:
        np.minimum(common[1:], strings.shorter(), out=common[1:])
    return common


def stable_order(rows: U8) -> I64:
    """Return the indices that sort the rows of a non-empty byte matrix as byte strings.

    Equal rows keep their original order.
    """
    varies = folded(np.bitwise_or, rows) != folded(np.bitwise_and, rows)
    if not varies.any():
        return np.arange(len(rows))
    return np.argsort(as_scalars(rows[:, int(varies.argmax()) :], "S"), kind="stable")


def search(strings: ByteStrings, sought: ByteStrings) -> tuple[I64, Mask]:
    """Binary-search the byte strings `strings` for each string in `sought`.

    Returns two arrays: the leftmost insertion index of each sought string, and whether it was
    found. Both batches must be sorted and non-empty.
    """
    if not pads_well(strings, sought):
        listed = strings.tolist()
        at = np.array([bisect_left(listed, string) for string in sought.tolist()])
        return at, ~unequal(strings.take(np.minimum(at, len(strings) - 1)), sought)
    slots = strings.slots()
    if slots is not None and _fit_slots(sought, slots):
        at, is_found, unsure = _search_slots(slots, strings.lengths, sought)
    else:
        at, is_found, unsure = _search_padded(strings, sought)
    for number in unsure.tolist():
        string = sought[number]
        place = at[number] = bisect_left(strings, string)
        is_found[number] = place < len(strings) and strings[place] == string
    return at, is_found


def _fit_slots(sought: ByteStrings, slots: U8) -> bool:
    """Return whether `sought` fits in rows as wide as `slots`, and those take little memory.

    The slots may be far wider than their strings, if they are a slice of a larger batch.
    """
    longest = sought.width or int(sought.lengths.max())
    is_narrow = slots.shape[1] <= 2 * longest
    return 0 < longest <= slots.shape[1] and (is_narrow or len(sought) <= len(slots))


def _search_slots(slots: U8, lengths: I64, sought: ByteStrings) -> tuple[I64, Mask, I64]:
    """Binary-search sorted byte strings for each string in `sought`, without copying them.

    Row `i` of `slots` holds a string of `lengths[i]` bytes, followed by arbitrary bytes. Return
    each sought string's insertion index, a mask of the strings found, and the positions in `sought`
    whose results may be wrong and must be checked again.
    """
    padded = sought.padded()
    rows = np.zeros((len(sought), slots.shape[1]), np.uint8)
    as_scalars(rows[:, : padded.shape[1]], "V")[:] = as_scalars(padded, "V")
    # A slot before the result is less than the padded string, and so is the string in it.
    at = as_scalars(slots, "S").searchsorted(as_scalars(rows, "S"))
    near = np.minimum(at, len(slots) - 1)
    same, lengths = first_differences(slots.take(near, axis=0), rows), lengths.take(near)
    is_prefix = same >= lengths
    is_found = is_prefix & (lengths == sought.lengths)
    # A proper prefix is less than the sought string, but its slot can be greater.
    return at, is_found, np.flatnonzero(is_prefix & (lengths < sought.lengths))


def _search_padded(strings: ByteStrings, sought: ByteStrings) -> tuple[I64, Mask, I64]:
    """Binary-search a zero-padded copy of the sorted `strings` for each string in `sought`.

    Return each sought string's insertion index, a mask of the strings found, and the positions in
    `sought` whose results may be wrong and must be checked again.
    """
    ends = strings[0], strings[len(strings) - 1], sought[0], sought[len(sought) - 1]
    # Skip the shared prefix, but keep at least one byte of each string even if they are unsorted.
    shortest = min(each.width or int(each.lengths.min()) for each in (strings, sought))
    skipped = min(shared_bytes(min(ends), max(ends)), shortest - 1)
    if skipped < 0:
        at, unsure = np.zeros(len(sought), np.int64), np.arange(len(sought))
        is_found = np.zeros(len(sought), np.bool_)
    else:
        at = (
            strings.trimmed(skipped, 0).scalars().searchsorted(sought.trimmed(skipped, 0).scalars())
        )
        found = strings.take(np.minimum(at, len(strings) - 1))
        is_found = found.scalars() == sought.scalars()
        unsure = np.flatnonzero(is_found & (found.lengths != sought.lengths))
    return at, is_found, unsure


def unequal(ours: ByteStrings, theirs: ByteStrings) -> Mask:
    """Return a mask of `ours[i] != theirs[i]` for two equally large batches of byte strings."""
    differs: Mask = ours.lengths != theirs.lengths
    if differs.any():
        rest = np.flatnonzero(~differs)
        differs[rest] = unequal(ours.take(rest), theirs.take(rest))
        return differs
    for index, least, most in by_length(ours):
        one, other = ours.take(index), theirs.take(index)
        if most is None:
            pairs = zip(one.views(), other.views(), strict=True)
            differs[index] = [left.tobytes() != right.tobytes() for left, right in pairs]
            continue
        # A prefix and a suffix of fixed lengths cover each string of the group.
        parts = [(one.starts, other.starts, one.width or least)]
        if one.width is None:
            skipped = one.lengths - (most - least)
            parts.append((one.starts + skipped, other.starts + skipped, most - least))
        for starts, other_starts, size in parts:
            mismatches = gather(one.data, starts, size) != gather(other.data, other_starts, size)
            if mismatches.any():
                differs[index] |= mismatches.any(axis=1)
    return differs
