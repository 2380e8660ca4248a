"""Provides a temporary SQLite database, for lists that can be too long to keep in memory."""

from __future__ import annotations

import contextlib
import errno
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from bkctl.errors import TempSpaceError
from bkctl.process.folders import PrivateFolder
from bkctl.process.temp_space import ran_out_of_space


@contextlib.contextmanager
def scratch_database(work_dir: Path | None) -> Iterator[sqlite3.Connection]:
    """Create a database that is removed at the end, and report its failures as TempSpaceError."""
    with PrivateFolder("bkctl-history-", work_dir) as folder:
        try:
            with contextlib.closing(sqlite3.connect(folder / "scratch.db")) as database:
                database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                # SQLite sorts in temporary files, and has one directory for them in a process.
                quoted = str(folder).replace("'", "''") if str(folder).isprintable() else ""
                database.execute(f"PRAGMA temp_store_directory = '{quoted}'")
                try:
                    yield database
                finally:
                    database.execute("PRAGMA temp_store_directory = ''")
        except sqlite3.OperationalError as e:
            if "disk is full" in str(e):  # Python 3.10 does not provide SQLite's error codes
                raise ran_out_of_space(folder, OSError(errno.ENOSPC, str(e))) from None
            raise TempSpaceError(
                f"cannot write temporary files in {folder.parent}: {e}. Set --work-dir or TMPDIR "
                "to a writable directory with free space"
            ) from None
