"""Formats batches of DECIMAL values as text.

Each group of nine digits is stored in four bytes; the leftover digits before and after the decimal
point take fewer. The first bit is set for non-negative values, and all other bits are inverted for
negative values.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import U8, ByteStrings
from bkctl.tidb.values.int_text import digits, with_signs

_GROUP, _GROUP_SIZE = 9, 4


def decimal_lines(stored: U8, integer_digits: int, scale: int) -> ByteStrings:
    """Format a batch of DECIMAL values as text.

    `stored` is a 2-D byte array in which each row is one value in TiDB's binary encoding. This
    function overwrites it. `integer_digits` and `scale` are the numbers of digits that the DECIMAL
    type has before and after the decimal point.
    """
    is_negative = stored[:, 0] < 0x80
    stored ^= np.where(is_negative, 0xFF, 0).astype(np.uint8)[:, None]
    stored[:, 0] ^= 0x80
    # The layout is a sign, at least one integer digit, the point and the fraction.
    point = 1 + max(integer_digits, 1)
    lines = np.full((len(stored), point + 1 + scale), ord("."), np.uint8)
    lines[:, 1] = ord("0")
    at, place, total = 0, 1, np.zeros(len(stored), np.int64)
    for count in _groups(integer_digits, scale):
        place = point + 1 if place == 1 + integer_digits else place
        width = (count + 1) // 2 if count < _GROUP else _GROUP_SIZE
        number = stored[:, at].astype(np.int64)
        for column in range(at + 1, at + width):
            number = number << 8 | stored[:, column]
        lines[:, place : place + count] = digits(number, count)
        at, place, total = at + width, place + count, total | number
    is_digit = lines[:, 1:point] != ord("0")
    is_digit[:, -1] = True  # keep at least one digit
    ends = lines.shape[1] - (scale == 0)
    return with_signs(lines, is_digit.argmax(axis=1) + 1, ends, is_negative & (total > 0))


def _groups(integer_digits: int, scale: int) -> list[int]:
    """Return the sizes of the digit groups in which TiDB stores a DECIMAL, from left to right."""
    head = [integer_digits % _GROUP] if integer_digits % _GROUP else []
    tail = [scale % _GROUP] if scale % _GROUP else []
    return head + [_GROUP] * (integer_digits // _GROUP + scale // _GROUP) + tail
