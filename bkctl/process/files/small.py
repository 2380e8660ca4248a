"""Reads untrusted paths safely, rejecting files of the wrong type or size.

Opening never blocks on a named pipe, pipes are read only on request, and the caller's size limit
holds even if the file grows. /dev/null is treated as an empty file.
"""

from __future__ import annotations

import errno
import os
import select
import stat
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import retried

_OPEN = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
_KINDS = {
    stat.S_IFDIR: "a directory",
    stat.S_IFIFO: "a named pipe",
    stat.S_IFSOCK: "a socket",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}
_CHUNK = 1 << 18
_WRITER_WAIT_MS = 3000


class UnfitFileError(OSError):
    """A file has the wrong type or exceeds the size limit; `strerror` says which."""

    def __init__(self, path: Path | str, what: str) -> None:
        super().__init__(errno.EINVAL, what, str(path))


def open_regular(path: Path | str, limit: int | None = None) -> int:
    """Open a regular file for reading, following symbolic links, and return its descriptor.

    Raise UnfitFileError if it is not a regular file or is larger than `limit` bytes, and OSError
    for other failures.
    """
    descriptor = retried(os.open, path, _OPEN)
    try:
        status = retried(os.fstat, descriptor)
        if not stat.S_ISREG(status.st_mode) and not _is_null(status):
            kind = _KINDS.get(stat.S_IFMT(status.st_mode), "a special file")
            raise UnfitFileError(path, f"is {kind}, not a regular file")
        if limit is not None and status.st_size > limit:
            raise _too_large(path, f"{status.st_size:,}", limit)
    except BaseException:
        close_descriptor(descriptor)
        raise
    return descriptor


def read_small(path: Path | str, limit: int, *, waits: bool = False) -> bytes:
    """Read an entire regular file of at most `limit` bytes.

    If `waits` is true, `path` may also be an anonymous pipe, such as a shell's `<(command)`, which
    is read until the writer closes it. Raise UnfitFileError if the file has the wrong type or is
    too large, and OSError for other failures.
    """
    return b"".join(read_pieces(path, limit, waits=waits))


def read_pieces(path: Path | str, limit: int, *, waits: bool = False) -> Iterator[bytes]:
    """Yield the contents of a regular file in chunks.

    If `waits` is true, `path` may also be an anonymous pipe, which is read until the writer closes
    it. Raise UnfitFileError if the file has the wrong type or more than `limit` bytes.
    """
    descriptor = _open_pipe(path) if waits and _is_unnamed(path) else open_regular(path, limit)
    try:
        left = limit + 1
        while left and (chunk := retried(os.read, descriptor, min(left, _CHUNK))):
            left -= len(chunk)
            yield chunk
    finally:
        close_descriptor(descriptor)
    if not left:
        raise _too_large(path, "too many", limit)


def read_secret(path: Path | str, limit: int) -> bytes:
    """Read a file as `read_small` does, or a named or anonymous pipe until its writer closes it.

    A pipe gives its content only once, so that is remembered for later calls.
    """
    if not stat.S_ISFIFO(retried(os.stat, path).st_mode):
        return read_small(path, limit)
    # An anonymous pipe resolves to a name that is unique, but cannot be opened.
    return _drain(os.fspath(path), os.path.realpath(path), limit)


@cache
def _drain(path: str, identity: str, limit: int) -> bytes:
    with open(os.open(path, _OPEN), "rb") as pipe:
        # The writer of a named pipe may start a moment later. Without one, the read ends at once.
        poller = select.poll()
        poller.register(pipe, select.POLLIN)
        poller.poll(_WRITER_WAIT_MS)
        os.set_blocking(pipe.fileno(), True)
        content = pipe.read(limit + 1)
    if not content:
        kind = "a pipe" if _is_unnamed(identity) else "a named pipe"
        raise UnfitFileError(path, f"is {kind} to which nothing was written")
    if len(content) > limit:
        raise _too_large(path, "too many", limit)
    return content


def _is_unnamed(path: Path | str) -> bool:
    """Return whether a path like /dev/fd/3 refers to an anonymous pipe."""
    folder, name = os.path.split(os.path.realpath(path))
    return folder == f"/proc/{os.getpid()}/fd" and name.startswith("pipe:[")


def _open_pipe(path: Path | str) -> int:
    return os.open(path, os.O_RDONLY | os.O_NOCTTY | os.O_CLOEXEC)


def _is_null(status: os.stat_result) -> bool:
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == os.stat(os.devnull).st_rdev


def _too_large(path: Path | str, found: str, limit: int) -> UnfitFileError:
    return UnfitFileError(path, f"has {found} bytes; the limit for this file is {limit:,} bytes")
