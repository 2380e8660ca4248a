"""Compute the SHA-256 of a backup file while it is read for another purpose."""

from __future__ import annotations

import hashlib

from bkctl.process import heartbeat
from bkctl.storage.base import RandomReader

_CHUNK = 1 << 20


class HashingReader(RandomReader):
    """A file reader that computes the file's SHA-256 as a side effect of reading it.

    Bytes that were skipped or read out of order are read again when the hash is requested.
    """

    def __init__(self, reader: RandomReader) -> None:
        self._reader = reader
        self._hash = hashlib.sha256()
        self._hashed = 0

    @property
    def size(self) -> int:
        """The file's size in bytes."""
        return self._reader.size

    def read_at(self, offset: int, length: int) -> bytes:
        data = self._reader.read_at(offset, length)
        if offset <= self._hashed < offset + len(data):
            self._hash.update(memoryview(data)[self._hashed - offset :])
            self._hashed = offset + len(data)
        return data

    def digest(self) -> bytes:
        """Read the rest of the file and return its SHA-256."""
        self._reader.expect(self._hashed, self.size)
        while data := self.read_at(self._hashed, _CHUNK):
            del data  # free the chunk before reading the next one
            heartbeat.beat()
        return self._hash.digest()
