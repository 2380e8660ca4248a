"""One number for a set of keys, versions of a store's: equal sets have equal ones, and no others.

Each key comes to two numbers of 64 bits, and those of a set are added up, modulo 2^64. So the sum
of two sets that have no key in common is the sum of theirs: ranges may be put together.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import numpy as np

from bkctl.codec.strings import U64, ByteStrings, transposed

SIZE = 16
_MASK = (1 << 64) - 1
_PURPOSE = b"bkctl key sum"


class KeySum:
    """Counts keys in; with a secret, nobody without it can tell what some keys would give."""

    def __init__(self, secret: bytes = b"") -> None:
        """`secret` has 64 bytes at most."""
        seeds = hashlib.blake2b(digest_size=40, key=secret, person=_PURPOSE).digest()
        self._seeds = np.frombuffer(seeds, "<u8") | np.uint64(1)
        self._sums = [0, 0]

    def add(self, keys: ByteStrings) -> None:
        """Count keys, in any order, each of which must come once only."""
        self.add_numbers(self.numbers(keys))

    def numbers(self, keys: ByteStrings) -> U64:
        """A number for each key: equal keys have equal ones, and hardly any others do."""
        if not len(keys):
            return np.empty(0, np.uint64)
        start, step = self._seeds[:2]
        # One number stands for all keys as long as they are alike.
        state: U64 = keys.lengths[: 1 if keys.width else None].astype(np.uint64) * start
        shortest = keys.width or int(keys.lengths.min())
        for number, column in enumerate(_columns(keys)):
            mixed = state ^ column
            mixed *= step
            mixed ^= mixed >> np.uint64(32)
            # Zeros behind a shorter key are none of its own: it counts the same in any batch.
            at = 8 * number
            state = mixed if at < shortest else np.where(keys.lengths > at, mixed, state)
        return np.broadcast_to(state, len(keys))

    def add_numbers(self, numbers: U64) -> None:
        """Count keys by their numbers; see `add`."""
        first, second, last = self._seeds[2:]
        for number, seed in enumerate((first, second)):
            mixed = numbers * seed
            mixed ^= mixed >> np.uint64(29)
            mixed *= last
            self._sums[number] = (self._sums[number] + int(np.add.reduce(mixed))) & _MASK

    def digest(self) -> bytes:
        """The sum of all keys so far."""
        return b"".join(each.to_bytes(8, "big") for each in self._sums)


def _columns(keys: ByteStrings) -> Iterable[U64]:
    """The keys, eight bytes of each at a time, with zeros behind the shorter ones.

    What all are known to begin with is given once.
    """
    rows = keys.padded()
    width, alike = rows.shape[1], 0
    if keys.width and keys.common is not None:
        alike = int(keys.common[1:].min(initial=width))
    if 0 < width < 8:
        rows, width = np.pad(rows, ((0, 0), (0, 8 - width))), 8
    words = rows[:, : width - width % 8].view("<u8")
    yield from words[:1, : alike // 8].T
    yield from transposed(words[:, alike // 8 :])
    if width % 8:
        yield rows[:, -8:].view("<u8")[:, 0] >> np.uint64(64 - 8 * (width % 8))
