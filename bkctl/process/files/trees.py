"""Removes directory trees that bkctl owns. No other module deletes recursively.

Each removal first proves the ownership: the directory is still the one that `OwnedFolder` opened,
or it has a name that is reserved for bkctl.

Every step uses an open directory descriptor and a single name, so an entry that is or becomes a
symbolic link is only unlinked. Mount points are not entered.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from bkctl.process import progress
from bkctl.process.files.closing import close_descriptor

OPEN_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_RESERVED_PREFIX = ".bkctl-"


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
        close_descriptor(folder)


class OwnedFolder:
    """An open directory that bkctl has created, or that the caller has identified as bkctl's.

    A removal continues after a failure, and raises the first OSError at the end.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = os.open(path, OPEN_FOLDER)
        try:
            self.status = os.fstat(self.descriptor)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> OwnedFolder:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the directory without removing it; later removals fail."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            close_descriptor(descriptor)

    def rename(self, name: str) -> None:
        """Rename the directory within its parent."""
        self._prove()
        self.path = self.path.rename(self.path.with_name(name))
        # Some network file systems derive the inode number from the path.
        self.status = os.fstat(self.descriptor)

    def remove_entries(self, *names: str) -> None:
        """Recursively remove those of the named entries that exist."""
        self._prove()
        _remove_all(self.descriptor, list(names))

    def empty(self, *kept: str) -> None:
        """Recursively remove all entries except those named in `kept`."""
        self._prove()
        _remove_all(self.descriptor, [e for e in os.listdir(self.descriptor) if e not in kept])

    def remove(self) -> None:
        """Remove the directory with its contents."""
        self.empty()
        os.rmdir(self.path)

    def _prove(self) -> None:
        """Raise OSError unless the descriptor still leads to the directory that was opened."""
        if not os.path.samestat(os.fstat(self.descriptor), self.status):
            raise not_owned(self.path)


def remove_reserved(parent: int, name: str) -> None:
    """Recursively remove an entry of `parent` whose name is reserved for bkctl, if it exists."""
    if not name.startswith(_RESERVED_PREFIX):
        raise not_owned(name)
    _remove_all(parent, [name])


def not_owned(path: Path | str) -> OSError:
    """Return the error that refuses the removal of `path`."""
    return OSError(errno.EINVAL, "not removed, because it does not belong to bkctl", str(path))


def _remove_all(folder: int, names: list[str]) -> None:
    for name in names:
        if name in ("", ".", "..") or "/" in name:
            raise not_owned(name)
    if (problem := _empty([_OpenDirectory(folder, "", names)])) is not None:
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
                    close_descriptor(levels.pop().folder)
                    os.rmdir(level.name, dir_fd=levels[-1].folder)
            except FileNotFoundError:
                pass
            except OSError as e:
                problem = problem or e
    finally:
        for level in levels[1:]:
            close_descriptor(level.folder)


def _remove_next(levels: list[_OpenDirectory]) -> None:
    """Perform one step of a recursive deletion: delete a file, or enter a subdirectory.

    `levels` is the stack of open directories, with the current directory last.
    """
    level = levels[-1]
    name = level.left.pop()
    progress.made()
    if not stat.S_ISDIR(os.stat(name, dir_fd=level.folder, follow_symlinks=False).st_mode):
        os.unlink(name, dir_fd=level.folder)
        return
    levels.append(_OpenDirectory(os.open(name, OPEN_FOLDER, dir_fd=level.folder), name, []))
    if os.fstat(levels[-1].folder).st_dev != os.fstat(level.folder).st_dev:
        raise OSError(errno.EXDEV, "cannot remove a directory that is a mount point", name)
    levels[-1].left = os.listdir(levels[-1].folder)
