"""Swaps two directories atomically with Linux's renameat2."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def exchange(one: Path, other: Path) -> None:
    """Atomically swap two files or directories on the same file system.

    Both paths exist at all times. Raise OSError if the swap fails or the system does not support
    it.
    """
    library = ctypes.CDLL(None, use_errno=True)
    try:
        rename = library.renameat2
    except AttributeError:
        raise OSError(
            0, "cannot swap directories atomically: the C library has no renameat2"
        ) from None
    paths = os.fsencode(one), os.fsencode(other)
    if rename(_AT_FDCWD, paths[0], _AT_FDCWD, paths[1], ctypes.c_uint(_RENAME_EXCHANGE)) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(other))


def can_exchange(folder: Path) -> bool:
    """Test whether the file system of `folder` can swap two directories atomically.

    The test temporarily creates the entries `a` and `b` in `folder`, so they must not exist.
    """
    pair = folder / "a", folder / "b"
    for path in pair:
        path.mkdir()
    try:
        exchange(*pair)
    except OSError:
        return False
    finally:
        for path in pair:
            path.rmdir()
    return True
