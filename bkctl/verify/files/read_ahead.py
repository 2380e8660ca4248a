"""Read a backup file in large requests, however small the batches in which it is decoded."""

from __future__ import annotations

from bkctl.sst.format.file_reader import SstSource

_AHEAD = 1 << 20


class ReadAheadFile:
    """A file reader that fetches at least 1 MiB at a time while the reads are sequential.

    A read is sequential if it starts within the previous one, or at its end.
    """

    def __init__(self, reader: SstSource) -> None:
        self._reader = reader
        self._start, self._buffer = 0, b""

    @property
    def size(self) -> int:
        """The file's size in bytes."""
        return self._reader.size

    def read_at(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`, or fewer only at the end of the file."""
        end = self._start + len(self._buffer)
        if not self._start <= offset <= end:
            self._start, self._buffer = offset, self._reader.read_at(offset, length)
        elif offset + length > end:
            self._start, self._buffer = offset, self._buffer[offset - self._start :]
            self._buffer += self._reader.read_at(end, max(offset + length - end, _AHEAD))
        data = self._buffer[offset - self._start : offset - self._start + length]
        # Drop the consumed bytes of a large read, except its end, which the next read may overlap.
        if len(data) > _AHEAD:
            start = offset + len(data) - _AHEAD
            self._start, self._buffer = start, self._buffer[start - self._start :]
        return data
