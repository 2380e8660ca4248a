"""Formats dates and times as text, vectorized with lookup tables of four characters each.

2024 | -02- | 29 2 | 3:59 | :58. | 1234 | 5600
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from bkctl.codec.strings import U8, U32, U64
from bkctl.tidb.values.int_text import FOUR_DIGITS


def _table(texts: Iterable[str]) -> U32:
    return np.array([text.encode() for text in texts]).view("<u4")


_MONTHS = _table(f"-{month:02}-" for month in range(13))
_DAYS = _table(f"{day:02} {hour // 10}" for day in range(32) for hour in range(32))
_MINUTES = _table(f"{hour % 10}:{minute:02}" for hour in range(32) for minute in range(64))
_SECONDS = _table(f":{second:02}." for second in range(64))


def moment_lines(packed: U64, *, has_fraction: bool) -> U8:
    """Format TiDB's 64-bit datetime values as a byte matrix with one line of text per value.

    Each line is `YYYY-MM-DD HH:MM:SS.`, followed by the fraction if `has_fraction` is set.
    """
    months = packed >> 46
    years = months // 13
    lines = np.empty((len(packed), 7 if has_fraction else 5), "<u4")
    lines[:, 0] = FOUR_DIGITS[years % 10_000]
    lines[:, 1] = _MONTHS[months - years * 13]
    lines[:, 2] = _DAYS[packed >> 36 & 0x3FF]
    lines[:, 3] = _MINUTES[packed >> 30 & 0x7FF]
    lines[:, 4] = _SECONDS[packed >> 24 & 0x3F]
    if has_fraction:
        micros = packed & 0xFFFFFF
        lines[:, 5] = FOUR_DIGITS[micros // 100 % 10_000]
        lines[:, 6] = FOUR_DIGITS[micros % 100 * 100]
    return lines.view(np.uint8)
