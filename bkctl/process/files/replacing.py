"""Replaces output files atomically, so that readers see either the old or the new content.

A symbolic link is kept and its target is replaced. Anything other than a regular file is rejected.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from pathlib import Path

from bkctl.process.files.sync import sync_directory_at


def check_replaceable(path: Path) -> None:
    """Raise OSError if `replace_file` would be unable to write the file at `path`."""
    os.unlink(_write_temporary(_target(path), b"", 0))


def replace_file(path: Path, data: bytes, mode: int) -> None:
    """Replace the contents of the file at `path` with `data`, atomically and durably.

    The new file gets the permissions `mode`. Raise OSError on failure.
    """
    target = _target(path)
    temporary = _write_temporary(target, data, mode)
    try:
        os.replace(temporary, target)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    sync_directory_at(target.parent)


def _target(path: Path) -> Path:
    """Return the real path of the file to replace, following symbolic links.

    Raise OSError if it exists and is not a regular file, because a rename would destroy it.
    """
    target = Path(os.path.realpath(path))
    if target.is_dir():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
    if target.exists() and not target.is_file():
        raise OSError(errno.EINVAL, "not a regular file")
    return target


def _write_temporary(target: Path, data: bytes, mode: int) -> str:
    # The prefix and suffix keep programs that scan the directory from picking up this file.
    fd, temporary = tempfile.mkstemp(".tmp", f".{target.name[:200]}.", target.parent)
    try:
        with os.fdopen(fd, "wb") as file:
            file.write(data)
            file.flush()
            os.fchmod(fd, mode)
            os.fsync(fd)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    return temporary
