"""Parse and format sizes such as `50MiB`, `50M`, `5MB` and `1024`."""

from __future__ import annotations

import re
from decimal import Decimal

from bkctl.errors import UsageError

# As in the system's own tools, only KB, MB, GB and TB are powers of 1000.
_UNITS = {"": 1, "B": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("KMGT", 1)
    for suffix, base in (("B", 1000), ("IB", 1024), ("I", 1024), ("", 1024))
}


_SHOWN_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")


def parse_size(text: str) -> int:
    """Parse a size that a user wrote, and return it in bytes, rounded down.

    Examples are `1048576`, `50MiB` or `50M` (powers of 1024), and `5MB` (powers of 1000). Raises
    UsageError if the text is not a valid size.
    """
    match = re.fullmatch(r"\s*([0-9]{1,18}(?:\.[0-9]{1,9})?)\s*([A-Za-z]*)\s*", text, re.ASCII)
    factor = _UNITS.get(match[2].upper()) if match else None
    if match is None or factor is None:
        raise UsageError(f"{text[:40]!a} is not a valid size; write bytes as 1048576, 50MiB or 5MB")
    return int(Decimal(match[1]) * factor)


def format_size(size: float) -> str:
    """Format a number of bytes with a binary unit: `512 B`, `130.2 MiB`."""
    unit = 0
    # 1023.95 would be rounded to 1024.0, so the next unit begins there.
    while abs(size) >= 1023.95 and unit < len(_SHOWN_UNITS) - 1:
        size /= 1024
        unit += 1
    return f"{size:.1f} {_SHOWN_UNITS[unit]}" if unit else f"{size:.0f} B"
