"""Recognize the symbolic links that stand for subdirectories which were moved to another disk.

Such a directory has one of the caller's `markers` as a file. The target decides what a link is:

    another entry of the same directory    an alias, such as `current -> NAME`; it is ignored
    a directory elsewhere with a marker    a moved directory
    missing, or an empty directory         a moved directory whose disk may not be mounted
    anything else                          ignored
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from pathlib import Path

from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.ownership import UntrustedError, opened_parent, resolve_links
from bkctl.process.files.reads import is_symlink, retried
from bkctl.process.files.trees import OPEN_FOLDER


class DanglingLinkError(OSError):
    """A link leads to nothing; `strerror` names its target."""


def open_moved(root: Path, name: str, markers: Iterable[str]) -> int | None:
    """Open the directory that the link `name` stands for; return None if it is no such link.

    Raise DanglingLinkError, or PermissionError if another user's link may not be followed.
    """
    link = root / name
    if name.startswith(".") or not is_symlink(link):
        return None
    named = root / retried(os.readlink, link)
    parents = os.path.realpath(named.parent), os.path.dirname(os.path.realpath(named))
    if os.path.realpath(root) in parents:
        return None
    dangling = DanglingLinkError(0, f"{name} is a link to {named}, which is missing or empty")
    try:
        target = resolve_links(link)
        with opened_parent(target) as parent:
            folder = retried(os.open, target.name or ".", OPEN_FOLDER, dir_fd=parent)
    except UntrustedError as e:
        raise PermissionError(errno.EACCES, e.strerror) from None
    except FileNotFoundError:
        raise dangling from None
    except NotADirectoryError:
        return None
    try:
        if _has_any(folder, markers):
            return os.dup(folder)
        if set(retried(lambda: os.listdir(folder))) <= {"lost+found"}:
            raise dangling
        return None
    finally:
        close_descriptor(folder)


def is_moved(root: Path, name: str, markers: Iterable[str]) -> bool:
    """Return whether the link `name` stands for a moved directory, which may be unreadable."""
    try:
        folder = open_moved(root, name, markers)
    except OSError as e:
        return e.errno != errno.ELOOP  # Opening it reports the error.
    if folder is not None:
        close_descriptor(folder)
    return folder is not None


def _has_any(folder: int, names: Iterable[str]) -> bool:
    for name in names:
        try:
            retried(os.stat, name, dir_fd=folder, follow_symlinks=False)
        except FileNotFoundError:
            continue
        return True
    return False
