"""Generates key ranges with the inexact bounds that corrupt SST files produce."""

import random


def near(chance: random.Random, key: bytes) -> bytes:
    """Return a key, the key just after it, a part of it, or a separator as in an SST index."""
    at = chance.randrange(10, len(key))
    separator = key[:at] + bytes([min(key[at] + 1, 255)])
    noise = key[:at] + chance.randbytes(1)
    return chance.choice([key, key, key + b"\0", key[:at], separator, separator + b"\0", noise])


def some_range(chance: random.Random, keys: list[bytes]) -> tuple[bytes, bytes]:
    """Return a range whose ends are near two of the sorted keys, which are often neighbours."""
    first = chance.randrange(len(keys))
    last = min(first + chance.choice([0, 1, 3, 10, len(keys) // 2]), len(keys) - 1)
    start, end = sorted(near(chance, keys[each]) for each in (first, last))
    return start, end
