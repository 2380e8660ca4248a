"""Read a byte range of a local file for upload, without loading it all into memory."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import BinaryIO

from bkctl.codec.crc32c import crc32c
from bkctl.errors import StorageError
from bkctl.process.files.reads import retried_pread

BLOCK = 256 << 10
_PAID_STEP = 64 << 10
_READ_SIZE = 1 << 20

Problem = Callable[[OSError | None], StorageError]
"""A function that builds the StorageError for a local file that cannot be read for upload.

It receives the OSError, or None if the file is shorter than expected.
"""


class FilePart:
    """A byte range of an open local file that is to be uploaded: `size` bytes at `offset`.

    `problem` is a function that builds the exception to raise if a read fails. It receives the
    OSError, or None if the file has become too short.
    """

    def __init__(self, file: BinaryIO, offset: int, size: int, problem: Problem) -> None:
        self._file, self._offset, self._size, self._problem = file, offset, size, problem

    def __len__(self) -> int:
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes of this file part; `offset` counts from the part's start."""
        length = min(length, self._size - offset)
        if length <= 0:
            return b""
        try:
            data = retried_pread(self._file.fileno(), length, self._offset + offset)
        except OSError as e:
            raise self._problem(e) from e
        if len(data) < length:
            raise self._problem(None)
        return data

    def data(self) -> bytes:
        """Read this entire byte range of the file into memory."""
        return self.read_at(0, self._size)

    def crc32c(self, before: int = 0, length: int | None = None) -> int:
        """Return the CRC-32C of this byte range, or of its first `length` bytes.

        `before` is the CRC-32C of the preceding bytes, from which the computation continues.
        """
        end = self._size if length is None else length
        for offset in range(0, end, _READ_SIZE):
            before = crc32c(self.read_at(offset, min(_READ_SIZE, end - offset)), before)
        return before


class FileBody:
    """An HTTP request body that streams a byte range of a local file.

    `take` is an optional rate limiter: a function that is called with the size of each read, and
    blocks until that many bytes may be sent.
    """

    def __init__(self, part: FilePart) -> None:
        self._part, self._at = part, 0
        self.take: Callable[[int], None] | None = None

    def __len__(self) -> int:
        return len(self._part)

    def read(self, size: int = -1) -> bytes:
        """Return the next bytes of the request body, after waiting for the rate limit.

        The result has at most `size` bytes, and never more than 256 KiB.
        """
        step = BLOCK if self.take is None else _PAID_STEP
        piece = self._part.read_at(self._at, step if size < 0 else min(size, step))
        if piece and self.take is not None:
            self.take(len(piece))
        self._at += len(piece)
        return piece

    def __iter__(self) -> Iterator[bytes]:
        while piece := self.read(BLOCK):
            yield piece

    def tell(self) -> int:
        """Return the current position, which HTTP clients need in order to resend a body."""
        return self._at

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move the read position in the request body, so that an HTTP client can resend the body.

        Bytes that are sent again count against the rate limit again.
        """
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: len(self._part)}[whence]
        self._at = max(0, min(base + offset, len(self._part)))
        return self._at
