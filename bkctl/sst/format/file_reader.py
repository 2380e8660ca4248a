"""Provide random access to the bytes of an SST file, local or otherwise, with caching."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from bkctl.errors import BkctlError, CorruptionError, StorageError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import IO_ERRNOS, retried, retried_pread
from bkctl.process.host.host_errors import read_failure
from bkctl.process.shortage import DENIED_ERRNOS, SHORTAGE_ERRNOS, os_error_reason

Pread = Callable[[int, int, int], bytes]
"""A function that reads like `os.pread`."""


class SstSource(Protocol):
    """A file of known size that can be read at any offset."""

    @property
    def size(self) -> int:
        """The file's size in bytes."""
        ...

    def read_at(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`, or fewer only at the end of the file."""
        ...


class FileReader:
    """Reads a local file at any offset until `close`; also a context manager.

    A shortage or a missing permission raises ShortageError or AccessError, and not StorageError.
    """

    def __init__(self, path: Path | str, pread: Pread = retried_pread) -> None:
        """Open `path` to read it with `pread`; raise StorageError on failure."""
        self._path, self._pread = path, pread
        try:
            self._fd = retried(os.open, path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as e:
            raise _failure(path, "opened", e) from None
        self._open = True
        try:
            self._size = retried(os.fstat, self._fd).st_size
        except OSError as e:
            self.close()
            raise _failure(path, "opened", e) from None

    @property
    def size(self) -> int:
        """The file's size in bytes when it was opened."""
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        """Return the `length` bytes at `offset`, fewer at the file's end, or raise StorageError."""
        try:
            data = self._pread(self._fd, length, offset)
            while data and len(data) < length:
                more = self._pread(self._fd, length - len(data), offset + len(data))
                if not more:
                    break
                data += more
        except OSError as e:
            raise _failure(self._path, "read", e) from None
        return data

    def read_with(self, pread: Pread) -> None:
        """Use `pread` for all further reads."""
        self._pread = pread

    def fileno(self) -> int:
        """Return the file descriptor of the open file."""
        return self._fd

    def close(self) -> None:
        """Close the file; a second call does nothing."""
        if self._open:
            self._open = False
            close_descriptor(self._fd)

    def __enter__(self) -> FileReader:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def _failure(path: Path | str, action: str, error: OSError) -> BkctlError:
    if error.errno in SHORTAGE_ERRNOS | DENIED_ERRNOS | IO_ERRNOS:
        error.filename = error.filename or str(path)
        return read_failure(f"{path}:", error)
    return StorageError(
        f"{path}: cannot be {action}: {os_error_reason(error)}; check the file's permissions and "
        "its disk"
    )


class CachedReader:
    """A reader that caches the end of the file and one readahead buffer.

    The footer, properties and index are at the end of an SST file, so opening most files takes a
    single read.
    """

    TAIL = 64 << 10
    AHEAD = 1 << 20

    def __init__(self, reader: SstSource) -> None:
        """Read and cache the last 64 KiB of `reader`."""
        self._reader = reader
        self.size = reader.size
        self._tail_start = max(0, self.size - self.TAIL)
        self._tail = self._fetch(self._tail_start, self.size - self._tail_start)
        self._ahead_start = 0
        self._ahead = b""

    def read(self, offset: int, length: int, ahead_to: int = 0) -> bytes:
        """Return exactly `length` bytes at `offset`, which must be inside the file.

        On a cache miss, read up to 1 MiB ahead, but not past the offset `ahead_to`. Raise
        CorruptionError if the file is shorter than its reported size.
        """
        end = offset + length
        if offset >= self._tail_start:
            return self._tail[offset - self._tail_start : end - self._tail_start]
        if self._tail and end > self._tail_start and not ahead_to:
            head = self.read(offset, self._tail_start - offset)
            return head + self._tail[: end - self._tail_start]
        kept = offset - self._ahead_start
        if kept < 0 or end > self._ahead_start + len(self._ahead):
            wanted = max(length, min(self.AHEAD, ahead_to - offset))
            # Free the old buffer first, so that two large blocks are never held at once.
            self._ahead = b""
            fetched = self._fetch(offset, wanted)
            if wanted == length:
                return fetched
            self._ahead_start, self._ahead, kept = offset, fetched, 0
        content = self._ahead[kept : kept + length]
        if kept + length == len(self._ahead):
            # A consumed buffer is not read again, and the memory adds up over many open files.
            self._ahead = b""
        return content

    def forget(self) -> None:
        """Drop the readahead buffer."""
        self._ahead = b""

    def forget_tail(self) -> None:
        """Drop the cached end of the file."""
        self._tail_start, self._tail = self.size, b""

    def _fetch(self, offset: int, length: int) -> bytes:
        data = self._reader.read_at(offset, length)
        if len(data) != length:
            raise CorruptionError(
                f"the SST file is truncated: the file ends at {offset + len(data)}, before its "
                f"size of {self.size} bytes"
            )
        return data
