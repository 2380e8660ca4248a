"""Direct the unnamed temporary files of SQLite, which has one directory for them in a process."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

_folders: list[str] = []


@contextmanager
def sqlite_files_in(folder: Path | None) -> Iterator[None]:
    """Have SQLite create its files in `folder` during the block, unless it cannot write there."""
    _folders.append(name := str(folder) if folder and str(folder).isprintable() else "")
    try:
        _apply()
        yield
    finally:
        _folders.remove(name)
        _apply()


def sqlite_folder() -> Path:
    """Return the directory in which SQLite would create a file now, by the order of its search."""
    configured = (os.environ.get(name, "") for name in ("SQLITE_TMPDIR", "TMPDIR"))
    names = _chosen(), *configured, "/var/tmp", "/usr/tmp", "/tmp"
    usable = (each for each in names if os.path.isdir(each) and os.access(each, os.W_OK | os.X_OK))
    return Path(next(usable, "."))


def _chosen() -> str:
    return next(filter(None, reversed(_folders)), "")


def _apply() -> None:
    quoted = _chosen().replace("'", "''")
    # The command's own temporary files report such a directory.
    with closing(sqlite3.connect(":memory:")) as database, suppress(sqlite3.OperationalError):
        database.execute(f"PRAGMA temp_store_directory = '{quoted}'")
