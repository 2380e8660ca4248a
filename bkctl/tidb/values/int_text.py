"""Formats batches of integers as text, using a lookup table of four digits."""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U8, U64, ByteStrings, Mask

FOUR_DIGITS = np.array([b"%04d" % each for each in range(10_000)]).view("<u4")
_POWERS = 10 ** np.arange(1, 20, dtype=np.uint64)


def digits(numbers: I64 | U64, width: int) -> U8:
    """Return the last `width` digits of each non-negative number as a row of ASCII bytes."""
    groups = -(-width // 4)
    rows = np.empty((len(numbers), groups), "<u4")
    for place in reversed(range(groups)):
        above = numbers // 10_000
        rows[:, place] = FOUR_DIGITS[numbers - above * 10_000]
        numbers = above
    return rows.view(np.uint8)[:, 4 * groups - width :]


def integer_texts(numbers: I64 | U64) -> ByteStrings:
    """Format a batch of signed or unsigned integers as decimal text."""
    return number_texts(np.abs(numbers).view(np.uint64), numbers < 0)


def number_texts(
    integers: U64, is_negative: Mask, fractions: I64 | None = None, places: I64 | int = 0
) -> ByteStrings:
    """Format a batch of numbers as decimal text, such as `-12.50`.

    Arguments:
    - `integers`: the absolute value of each number's integer part.
    - `is_negative`: whether each number is negative.
    - `fractions`: each number's fractional digits, as an integer with `max(places)` digits.
    - `places`: how many of these fractional digits each number shows.
    """
    sizes = np.ones(len(integers), np.int64)
    for power in _POWERS[: len(str(int(integers.max(initial=0)))) - 1]:
        sizes += integers >= power
    width, most = int(sizes.max(initial=1)), int(np.max(places, initial=0))
    formatted = np.empty((len(integers), 1 + width + (most > 0) + most), np.uint8)
    formatted[:, 1 : 1 + width] = digits(integers, width)
    if fractions is not None and most:
        formatted[:, 1 + width] = ord(".")
        formatted[:, 2 + width :] = digits(fractions, most)
    ends = 1 + width + places + (np.asarray(places) > 0)
    return with_signs(formatted, 1 + width - sizes, ends, is_negative)


def with_signs(lines: U8, firsts: I64, ends: I64 | int, is_negative: Mask) -> ByteStrings:
    """Return the text of a batch of numbers, with a minus sign wherever `is_negative` is set.

    `lines` is a 2-D byte array. The digits of number `i` are `lines[i, firsts[i]:ends[i]]`, and
    there must be room for the sign before them. `lines` and `firsts` are modified.
    """
    rows = np.flatnonzero(is_negative)
    firsts[rows] -= 1
    lines[rows, firsts[rows]] = ord("-")
    return ByteStrings(
        lines.ravel(), np.arange(len(lines)) * lines.shape[1] + firsts, ends - firsts
    )
