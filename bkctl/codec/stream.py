"""Read a random-access source sequentially, one chunk at a time."""

from __future__ import annotations

from collections.abc import Callable

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError

CHUNK = 1 << 20
_MAX_VARINT = 10

ReadAt = Callable[[int, int], bytes]
"""A function `(offset, length)` that returns `length` bytes, or fewer at the end of the data."""


def read_bytes(data: bytes) -> ReadAt:
    """Return a function `(offset, length)` that reads from `data` as if it were a file."""
    return lambda offset, length: data[offset : offset + length]


class ByteStream:
    """A buffered reader that reads the bytes `[start, end)` of a file or other source in order.

    It reads the source in chunks of `piece_size` bytes, and calls `on_chunk` with each chunk.
    """

    def __init__(
        self,
        read_at: ReadAt,
        start: int,
        end: int,
        on_chunk: Callable[[bytes], object] = lambda piece: None,
        piece_size: int = CHUNK,
    ) -> None:
        self._read_at, self._on_chunk, self._piece_size = read_at, on_chunk, piece_size
        self._piece, self._at = b"", 0
        # The offset just after the buffered chunk.
        self._read, self.end = start, end

    @property
    def position(self) -> int:
        """The offset, in the underlying file or source, of the next byte that will be read."""
        return self._read - len(self._piece) + self._at

    def peek(self) -> memoryview:
        """Return the buffered bytes without consuming them; empty only at the end of the stream."""
        if self._at == len(self._piece):
            self._fetch(0)
        return memoryview(self._piece)[self._at :]

    def take(self, count: int) -> bytes:
        """Consume and return the next `count` bytes; raise CorruptionError if fewer remain."""
        if len(self._piece) - self._at < count:
            if self.end - self.position < count:
                raise CorruptionError(
                    f"the data is truncated: {count} more bytes are expected at offset "
                    f"{self.position}, but the data ends at offset {self.end}"
                )
            self._fetch(count)
        start, self._at = self._at, self._at + count
        return self._piece[start : self._at]

    def skip(self, count: int) -> None:
        """Skip the next `count` bytes; raise CorruptionError if fewer remain."""
        if self.end - self.position < count:
            raise CorruptionError(
                f"the data is truncated: {count} more bytes are expected at offset "
                f"{self.position}, but the data ends at offset {self.end}"
            )
        while count:
            step = min(count, len(self.peek()))
            self._at += step
            count -= step

    def varint(self) -> int:
        """Read the next varint; raise CorruptionError if it is truncated or exceeds 64 bits."""
        if len(self._piece) - self._at < _MAX_VARINT:
            self._fetch(_MAX_VARINT)
        number, self._at = decode_uvarint(self._piece, self._at)
        return number

    def read_to_end(self) -> None:
        """Read the rest of the stream, so that the `on_chunk` callback sees every byte."""
        self.skip(self.end - self.position)

    def _fetch(self, count: int) -> None:
        """Read more of the source, so that the buffer holds `count` bytes if that many remain."""
        kept = self._piece[self._at :]
        wanted = min(max(count - len(kept), self._piece_size), self.end - self._read)
        if wanted <= 0 and self._at == 0:
            return
        piece = self._read_at(self._read, wanted) if wanted > 0 else b""
        if len(piece) < wanted:
            raise CorruptionError(
                f"the data is truncated: reading {wanted} bytes at offset {self._read} returned "
                f"only {len(piece)} bytes"
            )
        self._on_chunk(piece)
        self._read += len(piece)
        self._piece, self._at = kept + piece, 0
