"""Direct the unnamed temporary files of SQLite, which has one directory for them in a process."""

from __future__ import annotations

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


def _apply() -> None:
    quoted = next(filter(None, reversed(_folders)), "").replace("'", "''")
    # The command's own temporary files report such a directory.
    with closing(sqlite3.connect(":memory:")) as database, suppress(sqlite3.OperationalError):
        database.execute(f"PRAGMA temp_store_directory = '{quoted}'")
