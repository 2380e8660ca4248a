"""Read and look up local files, with retries, and without taking an error for an absent file.

`os.path.exists` and its relatives answer "no" to an I/O error. The functions here raise OSError.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from bkctl.process import progress

# ext4 and XFS report a wrong checksum and a corrupt structure with the last two.
DISK_ERRNOS = frozenset({errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)})
IO_ERRNOS = DISK_ERRNOS | {errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN, errno.EHOSTDOWN}
"""The errno values of a failing disk or network file system."""

_ABSENT_ERRNOS = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG})
_TRIES = 3


def retried[**P, T](read: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
    """Return the result of `read`, which is called up to three times if it gives I/O errors."""
    for _ in range(_TRIES - 1):
        try:
            return read(*args, **options)
        except OSError as e:
            if e.errno not in IO_ERRNOS:
                raise
    return read(*args, **options)


def retried_pread(descriptor: int, length: int, offset: int) -> bytes:
    """Read like `os.pread`. An error has the file's path, if the system tells it."""
    try:
        data = retried(os.pread, descriptor, length, offset)
    except OSError as e:
        with suppress(OSError):
            e.filename = os.readlink(f"/proc/self/fd/{descriptor}")
        raise
    progress.made()
    return data


def list_names(folder: Path | str) -> list[str]:
    """Return the names in a directory, like `os.listdir`."""
    return retried(os.listdir, folder)


def names_if_any(folder: Path) -> list[str]:
    """Return the names in a directory, or none if there is no such directory."""
    try:
        return list_names(folder)
    except (FileNotFoundError, NotADirectoryError):
        return []


def status_of(path: Path | str, *, follows_link: bool = True) -> os.stat_result | None:
    """Return the status of a file, or None if it does not exist."""
    try:
        return retried(os.stat, path, follow_symlinks=follows_link)
    except OSError as e:
        if e.errno not in _ABSENT_ERRNOS:
            raise
        return None


def exists(path: Path | str) -> bool:
    """Return whether `path` leads to a file or a directory."""
    return status_of(path) is not None


def is_dir(path: Path | str) -> bool:
    """Return whether `path` leads to a directory."""
    return (found := status_of(path)) is not None and stat.S_ISDIR(found.st_mode)


def is_file(path: Path | str) -> bool:
    """Return whether `path` leads to a regular file."""
    return (found := status_of(path)) is not None and stat.S_ISREG(found.st_mode)


def is_symlink(path: Path | str) -> bool:
    """Return whether `path` is a symbolic link."""
    found = status_of(path, follows_link=False)
    return found is not None and stat.S_ISLNK(found.st_mode)
