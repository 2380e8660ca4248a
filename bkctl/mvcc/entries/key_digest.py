"""Computes an order-independent digest of a set of versioned keys, to compare such sets.

Each key is hashed to two 64-bit numbers, which are summed over the set modulo 2^64. The digest of
the union of two disjoint sets is thus the sum of their digests, so ranges can be combined.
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
    """An order-independent digest of a set of keys, which is built incrementally.

    If a secret is passed, the digest is keyed with that secret.
    """

    def __init__(self, secret: bytes = b"") -> None:
        """Start the digest of an empty set of keys.

        `secret` is the key for keyed hashing, at most 64 bytes long.
        """
        seeds = hashlib.blake2b(digest_size=40, key=secret, person=_PURPOSE).digest()
        self._seeds = np.frombuffer(seeds, "<u8") | np.uint64(1)
        self._sums = [0, 0]

    def add(self, keys: ByteStrings) -> None:
        """Add keys in any order; each key must be added only once."""
        self.add_numbers(self.numbers(keys))

    def numbers(self, keys: ByteStrings) -> U64:
        """Return a 64-bit hash of each key."""
        if not len(keys):
            return np.empty(0, np.uint64)
        start, step = self._seeds[:2]
        # One state is shared by all keys while their prefixes are equal.
        state: U64 = keys.lengths[: 1 if keys.width else None].astype(np.uint64) * start
        shortest = keys.width or int(keys.lengths.min())
        for number, column in enumerate(_columns(keys)):
            mixed = state ^ column
            mixed *= step
            mixed ^= mixed >> np.uint64(32)
            # Skip a shorter key's padding, so that its hash is the same in any batch.
            at = 8 * number
            state = mixed if at < shortest else np.where(keys.lengths > at, mixed, state)
        return np.broadcast_to(state, len(keys))

    def add_numbers(self, numbers: U64) -> None:
        """Add keys to the digest, given as the 64-bit hashes that the `numbers` method returned."""
        first, second, last = self._seeds[2:]
        for number, seed in enumerate((first, second)):
            mixed = numbers * seed
            mixed ^= mixed >> np.uint64(29)
            mixed *= last
            self._sums[number] = (self._sums[number] + int(np.add.reduce(mixed))) & _MASK

    def digest(self) -> bytes:
        """Return the digest of all keys added so far."""
        return b"".join(each.to_bytes(8, "big") for each in self._sums)


def _columns(keys: ByteStrings) -> Iterable[U64]:
    """Split the keys into 8-byte words, and yield an array of all first words, all second words,
    etc.

    Shorter keys are padded with zeros. For a word in a prefix that all keys share, the array has a
    single element.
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
