"""Provides a temporary SQLite database, for lists that can be too long to keep in memory."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from bkctl.errors import StorageError
from bkctl.process.folders import PrivateFolder


@contextlib.contextmanager
def scratch_database(work_dir: Path | None) -> Iterator[sqlite3.Connection]:
    """Create a database that is removed at the end, and report its failures as StorageError."""
    with PrivateFolder("bkctl-history-", work_dir) as folder:
        try:
            with contextlib.closing(sqlite3.connect(folder / "scratch.db")) as database:
                database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                yield database
        except sqlite3.OperationalError as e:
            raise StorageError(
                f"cannot write temporary files in {folder.parent}: {e}. Set --work-dir or TMPDIR "
                "to a writable directory with free space"
            ) from None
