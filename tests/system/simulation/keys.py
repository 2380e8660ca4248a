"""The keys that every simulation uses, and their names."""

from __future__ import annotations

import random

TABLES = (3, 4, 200)
PREFIXES = (b"a/", b"m/", *(b"t" + (each + (1 << 63)).to_bytes(8, "big") for each in TABLES))
"""What tables are to the cluster: ranges of keys that come and go together."""

_ROWS = 6
KEYS = tuple(
    prefix + (b"_r" + (row + (1 << 63)).to_bytes(8, "big") if prefix[:1] == b"t" else b"%d" % row)
    for prefix in PREFIXES
    for row in range(_ROWS)
)


def shown(key: bytes) -> str:
    """Format a key for messages."""
    for table, prefix in zip((0, 0, *TABLES), PREFIXES, strict=True):
        if table and key.startswith(prefix):
            return f"t{table}_r{key[-1]}"
    return key.decode() if key in KEYS else key.hex()


def end_of(prefix: bytes) -> bytes:
    """Return the smallest key after all keys that start with `prefix`."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def value_of(dice: random.Random) -> bytes:
    """Return a random value, which may be too long to be inlined in a write record."""
    return dice.randbytes(dice.choice((0, 1, 8, 255, 256, 700)))
