"""Read an object in chunks with bounded memory, and hash it along the way.

Cloud services store a checksum only for an entire object. When an object is read to its end in
chunks, this module verifies that checksum, as a single complete read would.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from bkctl.codec.crc32c import crc32c
from bkctl.codec.stream import CHUNK, ByteStream, ReadAt, read_bytes
from bkctl.errors import CorruptionError
from bkctl.storage.base import RandomReader, Storage, failure

# Most backup metadata is smaller than this, and so is read in one request.
_USUAL = 256 << 10


class StoredObject:
    """A reader of one object in backup storage that reads in chunks and computes its SHA-256.

    An object of up to 1 MiB is fetched only once and kept in memory.
    """

    def __init__(self, read_at: ReadAt, size: int) -> None:
        # The stream must not refer back to this object, or its bytes would wait for the collector.
        self._read_at, self.size = read_at if size > CHUNK else _fetched_once(read_at, size), size
        self._hash = hashlib.sha256()
        self._stream = ByteStream(self._read_at, 0, size, self._hash.update)

    @classmethod
    def of_bytes(cls, data: bytes) -> StoredObject:
        """Create a reader for an object whose entire content, `data`, is already in memory."""
        return cls(read_bytes(data), len(data))

    def stream(self) -> ByteStream:
        """Return the stream that reads the entire object and computes its SHA-256 along the way.

        The stream can be read only once.
        """
        return self._stream

    def part(self, start: int, end: int) -> ByteStream:
        """Return a new stream over the bytes `[start, end)` of the object.

        Reading from it does not affect the main stream or the SHA-256 that the main stream
        computes.
        """
        return ByteStream(self.read_at, start, end)

    def read_at(self, offset: int, length: int) -> bytes:
        """Read `length` bytes of the object at `offset`, or fewer if the object ends first."""
        return self._read_at(offset, length)

    def sha256(self) -> bytes:
        """Return the SHA-256 of the entire object, first reading any bytes not yet hashed."""
        self._stream.read_to_end()
        return self._hash.digest()


def _fetched_once(read_at: ReadAt, size: int) -> ReadAt:
    content = cache(lambda: read_at(0, size))
    return lambda offset, length: content()[offset : offset + length]


@contextmanager
def open_stored(storage: Storage, name: str, limit: int) -> Iterator[StoredObject]:
    """Open an object for reading in chunks.

    If the object was read completely, it is verified against the service's checksum when the `with`
    block ends. Raises CorruptionError if it is larger than `limit` bytes, NotFoundError if it does
    not exist, and StorageError for other failures.
    """
    with storage.open_end(name, _USUAL) as reader:
        if reader.size > limit:
            raise CorruptionError(
                f"{name}: the file is corrupt or was not written by bkctl or br: it has "
                f"{reader.size} bytes where at most {limit} are expected"
            )
        checked = _Checked(reader)
        stored = StoredObject(checked.read_at, reader.size)
        try:
            yield stored
        except CorruptionError:
            # The corruption may have happened in transit rather than in the stored object.
            stored.stream().read_to_end()
            checked.compare(storage, name)
            raise
        checked.compare(storage, name)


class _Checked:
    """A reader that computes an object's CRC-32C while the object is read from start to end.

    The result is compared with the storage service's checksum, if the service has one.
    """

    def __init__(self, reader: RandomReader) -> None:
        self._reader = reader
        self._crc32c = self._summed = 0

    def read_at(self, offset: int, length: int) -> bytes:
        data = self._reader.read_at(offset, length)
        if self._reader.crc32c is not None and offset == self._summed:
            self._crc32c = crc32c(data, self._crc32c)
            self._summed += len(data)
        return data

    def compare(self, storage: Storage, name: str) -> None:
        """Verify the CRC-32C of the downloaded bytes against the storage service's checksum.

        Raises StorageError if they differ. Does nothing if only part of the object was read, or if
        the service has no checksum.
        """
        known = self._reader.crc32c
        if known is not None and self._summed == self._reader.size and self._crc32c != known:
            what = "was corrupted during download (checksum mismatch)"
            raise failure(storage.url, name, what, "try again, and check the network")
