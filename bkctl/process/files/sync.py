"""Sync a directory to disk, so that changes to its entries survive a crash."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from bkctl.process.files.closing import close_descriptor

_NO_FSYNC = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP})


def fsync_directory(fd: int) -> None:
    """Sync the open directory `fd`."""
    try:
        os.fsync(fd)
    except OSError as e:
        # Some network file systems cannot sync a directory and need no such call.
        if e.errno not in _NO_FSYNC:
            raise


def sync_directory_at(path: Path) -> None:
    """Open the directory `path`, and sync it."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fsync_directory(fd)
    finally:
        close_descriptor(fd)
