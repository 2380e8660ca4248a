"""Computes a hash of the RawKV data in a key range, to detect changes.

    BLAKE2b-256 of  (hash of all keys, hash of all values, hash of their lengths)

Keys and values are hashed as stored, including the expiry and flags after user values. The three
hashes run over all key-value pairs in order, so the result does not depend on the batching.
"""

from __future__ import annotations

import hashlib

import numpy as np

from bkctl.codec.strings import ByteStrings

SIZE = 32
_PURPOSE = b"bkctl raw pairs"


class ContentHash:
    """A running hash of a sequence of key-value pairs, optionally keyed with a secret."""

    def __init__(self, key: bytes = b"") -> None:
        """Start an empty hash. `key` is the secret for keyed hashing, at most 64 bytes long."""
        self._parts = [
            hashlib.blake2b(digest_size=SIZE, key=key, person=_PURPOSE) for _ in range(3)
        ]
        self._key = key

    def add(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Add the next key-value pairs, in order."""
        if not len(keys):
            return
        lengths = np.column_stack((keys.lengths, values.lengths)).astype("<u8")
        for part, data in zip(
            self._parts, (keys.side_by_side(), values.side_by_side(), lengths), strict=True
        ):
            part.update(data.data)

    def digest(self) -> bytes:
        """Return the hash of all key-value pairs added so far."""
        combined = hashlib.blake2b(digest_size=SIZE, key=self._key, person=_PURPOSE)
        for part in self._parts:
            combined.update(part.digest())
        return combined.digest()
