"""Read and write files without changing what is in the kernel's page cache.

Pages that a backup brings into the cache displace those that TiKV needs. Dropping a file's pages
after reading it would also drop those that TiKV had cached. `read_sparing` therefore asks the
kernel which pages are cached (mincore), and reads in one of three ways:

    all are cached          a normal read
    some are not            a direct read (O_DIRECT), which bypasses the cache
    O_DIRECT is refused     a normal read, after which exactly the new pages are dropped

A normal read of a cached page can start readahead, even with POSIX_FADV_RANDOM. Reading those pages
starts more of it, until the whole file is cached. A range therefore counts as cached only if the
pages that readahead could reach are cached too. RWF_NOWAIT is of no use, as it starts readahead.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import mmap
import os
import re
from pathlib import Path

from bkctl.process import progress
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import retried, retried_pread

_PAGE = mmap.PAGESIZE
_READAHEAD_REACH = 16 << 20
_FAR_PAST_THE_END = 1 << 30
_MAP_FAILED = ctypes.c_void_p(-1).value
_LOWEST_BIT = bytes(value & 1 for value in range(256))

_drops_written = False


def read_sparing(descriptor: int, length: int, offset: int) -> bytes:
    """Read like `os.pread`, but leave the page cache as it is, if the file system allows that."""
    size = retried(os.fstat, descriptor).st_size
    length = min(length, size - offset)
    if length <= 0:
        return b""
    start = offset - offset % _PAGE
    cached = cached_pages(descriptor, start, min(size, offset + length + _READAHEAD_REACH))
    if cached is not None and 0 not in cached:
        return retried_pread(descriptor, length, offset)
    if (data := _read_direct(descriptor, length, offset)) is not None:
        return data
    if cached is None:  # Any page might be TiKV's, so none may be dropped.
        return retried_pread(descriptor, length, offset)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    data = retried_pread(descriptor, length, offset)
    for run in re.finditer(b"\0+", cached):
        first = start + run.start() * _PAGE
        os.posix_fadvise(descriptor, first, len(run[0]) * _PAGE, os.POSIX_FADV_DONTNEED)
    return data


def cached_pages(descriptor: int, start: int, end: int) -> bytes | None:
    """Return one byte for each page in `[start, end)` of a file: 1 if it is cached, otherwise 0.

    `start` must be a multiple of the page size. Return None if the kernel does not tell.
    """
    # To a user who neither owns the file nor may write it, Linux reports every page as cached.
    nowhere = (
        end
        - end % _PAGE
        + retried(os.fstat, descriptor).st_size // _PAGE * _PAGE
        + _FAR_PAST_THE_END
    )
    if _mincore(descriptor, nowhere, _PAGE) != b"\0":
        return None
    return _mincore(descriptor, start, end - start)


def can_read_direct(path: Path) -> bool:
    """Return whether the file at `path` can be read with O_DIRECT."""
    try:
        with path.open("rb", buffering=0) as file:
            return _read_direct(file.fileno(), 1, 0) is not None
    except OSError:
        return False


def drop_written_files() -> None:
    """Make `drop_synced` evict this process's files from the page cache, which TiKV needs."""
    global _drops_written
    _drops_written = True


def drop_synced(descriptor: int) -> None:
    """Evict a file that bkctl has written and synced from the page cache.

    This has no effect unless the process has called `drop_written_files`.
    """
    if _drops_written:
        with contextlib.suppress(OSError):  # This is only advice, and the file is already safe.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _read_direct(descriptor: int, length: int, offset: int) -> bytes | None:
    """Read with O_DIRECT; return None if that is not possible for this file."""
    try:
        direct = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
    except OSError:
        return None
    skipped = offset % _PAGE
    try:
        # The offset, the length and the buffer's address must all be aligned.
        with mmap.mmap(-1, -(-(skipped + length) // _PAGE) * _PAGE, mmap.MAP_PRIVATE) as buffer:
            count = os.preadv(direct, [buffer], offset - skipped)
            progress.made()
            # A short read must not look like the end of the file.
            return buffer[skipped : min(count, skipped + length)] if count > skipped else None
    except OSError as e:
        if e.errno in (errno.EINVAL, errno.EOPNOTSUPP):
            return None
        raise
    finally:
        close_descriptor(direct)


def _mincore(descriptor: int, start: int, length: int) -> bytes | None:
    libc = _libc()
    address = libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, start)
    if address == _MAP_FAILED:
        return None
    try:
        pages = ctypes.create_string_buffer(-(-length // _PAGE))
        return None if libc.mincore(address, length, pages) else pages.raw.translate(_LOWEST_BIT)
    finally:
        libc.munmap(address, length)


@functools.cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None)
    address, size, number = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    libc.mmap.restype = address
    libc.mmap.argtypes = [address, size, number, number, number, ctypes.c_long]
    libc.mincore.argtypes = [address, size, ctypes.c_char_p]
    libc.munmap.argtypes = [address, size]
    return libc
