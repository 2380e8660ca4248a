"""What a stretch of raw pairs holds, as one hash: equal hashes, equal pairs.

    BLAKE2b-256 of  (hash of all keys, hash of all values, hash of their lengths)

Keys and values are those of the store, what stands behind user values included. The three hashes
run over all pairs in their order, so it does not matter in which batches these come.
"""

from __future__ import annotations

import hashlib

import numpy as np

from bkctl.codec.strings import ByteStrings

SIZE = 32
_PURPOSE = b"bkctl raw pairs"


class ContentHash:
    """Counts records in; with a `key`, nobody without it can tell what some pairs would give."""

    def __init__(self, key: bytes = b"") -> None:
        """`key` has 64 bytes at most."""
        self._parts = [
            hashlib.blake2b(digest_size=SIZE, key=key, person=_PURPOSE) for _ in range(3)
        ]
        self._key = key

    def add(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Count records that follow those before."""
        if not len(keys):
            return
        lengths = np.column_stack((keys.lengths, values.lengths)).astype("<u8")
        for part, data in zip(
            self._parts, (keys.side_by_side(), values.side_by_side(), lengths), strict=True
        ):
            part.update(data.data)

    def digest(self) -> bytes:
        """The hash of all records so far."""
        whole = hashlib.blake2b(digest_size=SIZE, key=self._key, person=_PURPOSE)
        for part in self._parts:
            whole.update(part.digest())
        return whole.digest()
