"""Provides a temporary SQLite database, for lists that can be too long to keep in memory."""

from __future__ import annotations

import contextlib
import errno
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from bkctl.errors import TempSpaceError
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.process.sqlite_files import sqlite_files_in, sqlite_folder
from bkctl.process.temp_space import mebibytes, ran_out_of_space, require_temp_space


@contextlib.contextmanager
def scratch_database(work_dir: Path | None) -> Iterator[sqlite3.Connection]:
    """Create a database that is removed at the end, and report its failures as TempSpaceError.

    SQLite cannot encrypt the rows in it. Its file has no name, so a killed run leaves none behind.
    """
    with PrivateFolder("bkctl-history-", work_dir) as folder:
        try:
            with sqlite_files_in(folder), contextlib.closing(sqlite3.connect("")) as database:
                database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                yield database
        except sqlite3.OperationalError as e:
            if "disk is full" in str(e):  # Python 3.10 does not provide SQLite's error codes
                raise ran_out_of_space(folder, OSError(errno.ENOSPC, str(e))) from None
            raise TempSpaceError(
                f"cannot write temporary files in {folder.parent}: {e}. Set --work-dir or TMPDIR "
                "to a writable directory with free space"
            ) from None


def require_scratch_space(estimate: int) -> None:
    """Raise TempSpaceError if an undo's plan of about `estimate` bytes clearly does not fit."""
    purpose = f"the undo's plan is estimated at {mebibytes(estimate)}, and at the least"
    with temp_file_errors(folder := sqlite_folder()):
        require_temp_space(folder, int(0.6 * estimate), purpose)
