"""Removes directory trees without following symbolic links.

Every step uses an open directory descriptor and a single name, so an entry that is or becomes a
symbolic link is only unlinked. Mount points are not entered.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import Struct

OPEN_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


@contextmanager
def opened_folder(name: Path | str, parent: int | None = None) -> Iterator[int]:
    """Open a directory and yield its file descriptor.

    Symbolic links are followed in every path component except the last. Raise NotADirectoryError if
    `name` itself is a symbolic link, and OSError for other failures.
    """
    folder = os.open(name, OPEN_FOLDER, dir_fd=parent)
    try:
        yield folder
    finally:
        os.close(folder)


def remove_folder(path: Path) -> None:
    """Remove a directory tree, ignoring errors; do nothing if `path` is a symbolic link."""
    with suppress(OSError), opened_folder(path) as folder:
        empty_folder(folder)
        os.rmdir(path)


def remove_tree(parent: int, name: str) -> None:
    """Recursively remove the file or directory `name` from the open directory `parent`.

    A missing entry is not an error. After a failure, continue with the other entries and raise the
    first OSError at the end.
    """
    problem = _empty([_OpenDirectory(parent, "", [name])])
    if problem is not None:
        raise problem


def empty_folder(folder: int, kept: str = "") -> None:
    """Recursively remove all entries of an open directory, except the one named `kept`.

    After a failure, continue with the other entries and raise the first OSError at the end.
    """
    names = [name for name in os.listdir(folder) if name != kept]
    problem = _empty([_OpenDirectory(folder, "", names)])
    if problem is not None:
        raise problem


class _OpenDirectory(Struct):
    """The state of one directory during a recursive deletion.

    It holds the open directory, its name, and the entries that remain to be deleted.
    """

    folder: int
    name: str
    left: list[str]


def _empty(levels: list[_OpenDirectory]) -> OSError | None:
    """Recursively delete the entries in `levels[0].left` from the open directory `levels[0]`.

    `levels` must have exactly one element, and is used as the stack of open directories. Deletion
    continues after an error. Return the first error, or None.
    """
    # Iterative, because the tree may be arbitrarily deep.
    problem: OSError | None = None
    try:
        while True:
            level = levels[-1]
            try:
                if level.left:
                    _remove_next(levels)
                elif len(levels) == 1:
                    return problem
                else:
                    os.close(levels.pop().folder)
                    os.rmdir(level.name, dir_fd=levels[-1].folder)
            except FileNotFoundError:
                pass
            except OSError as e:
                problem = problem or e
    finally:
        for level in levels[1:]:
            os.close(level.folder)


def _remove_next(levels: list[_OpenDirectory]) -> None:
    """Perform one step of a recursive deletion: delete a file, or enter a subdirectory.

    `levels` is the stack of open directories, with the current directory last.
    """
    level = levels[-1]
    name = level.left.pop()
    if not stat.S_ISDIR(os.stat(name, dir_fd=level.folder, follow_symlinks=False).st_mode):
        os.unlink(name, dir_fd=level.folder)
        return
    levels.append(_OpenDirectory(os.open(name, OPEN_FOLDER, dir_fd=level.folder), name, []))
    if os.fstat(levels[-1].folder).st_dev != os.fstat(level.folder).st_dev:
        raise OSError(errno.EXDEV, "cannot remove a directory that is a mount point", name)
    levels[-1].left = os.listdir(levels[-1].folder)
