"""Restricts the files that bkctl creates to its own user and, on request, the user's group.

Other users never get access. This is enforced through the process's umask, which RocksDB obeys too
and worker processes inherit. Output files that the user named are created with the user's original
umask.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

# The modes for new files and directories, before the umask is applied.
FILE_MODE, FOLDER_MODE = 0o640, 0o750
_PRIVATE, _GROUP_READABLE = 0o077, 0o027


class _CurrentModes:
    """Process-wide state that records how bkctl has changed the umask.

    - `outside`: the user's original umask, or -1 if bkctl has not changed it.
    - `lets_group_read`: whether new files are readable by their Unix group.
    """

    outside = -1
    lets_group_read = False


@contextmanager
def private_files() -> Iterator[None]:
    """Make files created in the block private to this user, unless `let_group_read` is called."""
    before = _CurrentModes.outside, _CurrentModes.lets_group_read
    outside = _CurrentModes.outside = os.umask(_PRIVATE)
    try:
        yield
    finally:
        os.umask(outside)
        _CurrentModes.outside, _CurrentModes.lets_group_read = before


def let_group_read() -> None:
    """Set the umask so that new files are readable by their Unix group.

    Call this inside `with private_files()`, which restores the previous umask when it ends.
    """
    _CurrentModes.lets_group_read = True
    os.umask(_GROUP_READABLE)


def lets_group_read() -> bool:
    """Return whether new files are group-readable."""
    return _CurrentModes.lets_group_read


def outside_umask() -> int:
    """Return the user's original umask, or -1 if bkctl has not changed the umask."""
    return _CurrentModes.outside


@contextmanager
def users_own_files() -> Iterator[None]:
    """Give files created in the `with` block the user's usual permissions.

    bkctl normally runs with its own, restrictive umask. This switches back to the user's original
    umask until the block ends.
    """
    if _CurrentModes.outside == -1:
        yield
        return
    ours = os.umask(_CurrentModes.outside)
    try:
        yield
    finally:
        os.umask(ours)
