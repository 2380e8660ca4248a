"""Replaces output files atomically, so that readers see either the old or the new content.

A symbolic link is kept, and its target is replaced if `ownership` allows that. Anything other than
a regular file is rejected.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from bkctl.process.files.ownership import opened_parent, resolve_links
from bkctl.process.files.reads import exists, is_dir, is_file
from bkctl.process.files.sync import sync_directory_at


def check_replaceable(path: Path) -> None:
    """Raise OSError if `replace_file` would be unable to write the file at `path`."""
    with _temporary(_target(path), b"", 0) as (folder, name):
        os.unlink(name, dir_fd=folder)


def replace_file(path: Path, data: bytes, mode: int) -> None:
    """Replace the contents of the file at `path` with `data`, atomically and durably.

    The new file gets the permissions `mode`. Raise OSError on failure.
    """
    target = _target(path)
    with _temporary(target, data, mode) as (folder, name):
        os.replace(name, target.name, src_dir_fd=folder, dst_dir_fd=folder)
    sync_directory_at(target.parent)


def _target(path: Path) -> Path:
    """Return the real path of the file to replace, following symbolic links.

    Raise OSError if it exists and is not a regular file, because a rename would destroy it.
    """
    target = resolve_links(path)
    if target.is_relative_to("/proc"):  # /dev/stdout can be redirected to a file.
        target = Path(os.path.realpath(target))
    if is_dir(target):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
    if exists(target) and not is_file(target):
        raise OSError(errno.EINVAL, "not a regular file")
    return target


@contextlib.contextmanager
def _temporary(target: Path, data: bytes, mode: int) -> Iterator[tuple[int, str]]:
    """Write a file beside `target`, and yield its directory and name. A failure removes it."""
    # The prefix and suffix keep programs that scan the directory from picking up this file.
    name = f".{target.name[:200]}.{os.urandom(4).hex()}.tmp"
    with opened_parent(target) as folder:
        fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
        try:
            with os.fdopen(fd, "wb") as file:
                file.write(data)
                file.flush()
                os.fchmod(fd, mode)
                os.fsync(fd)
            yield folder, name
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(name, dir_fd=folder)
            raise
