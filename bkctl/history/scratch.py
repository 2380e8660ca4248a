"""Provides a temporary SQLite database, for lists that can be too long to keep in memory."""

from __future__ import annotations

import contextlib
import errno
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path

from bkctl.errors import TempSpaceError
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.process.host.sqlite_files import sqlite_files_in, sqlite_folder
from bkctl.process.host.temp_space import mebibytes, ran_out_of_space, require_temp_space

_BUFFERED_ROWS = 64
_BUFFERED_BYTES = 64 << 10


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
            if e.sqlite_errorcode == sqlite3.SQLITE_FULL:
                raise ran_out_of_space(folder, OSError(errno.ENOSPC, str(e))) from None
            raise TempSpaceError(
                f"cannot write temporary files in {folder.parent}: {e}. Set --work-dir or TMPDIR "
                "to a writable directory with free space"
            ) from None


def run_script(database: sqlite3.Connection, script: str) -> None:
    """Run the statements of `script`, which `executescript` would compile again in each call."""
    for statement in script.split(";"):
        database.execute(statement)


class Inserter:
    """Inserts rows into a table in multi-row statements. Call `flush` before reading the table.

    The sqlite3 module binds integers and strings several times faster than booleans or None.
    """

    def __init__(self, database: sqlite3.Connection, table: str) -> None:
        self._database, self._table = database, table
        self._rows: list[Sequence[object]] = []
        self._size = 0

    def add(self, row: Sequence[object], size: int = 0) -> None:
        """Add a row of at most 15 values, whose long values have `size` bytes."""
        self._rows.append(row)
        self._size += size
        if len(self._rows) >= _BUFFERED_ROWS or self._size >= _BUFFERED_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the rows that were added."""
        if not (rows := self._rows):
            return
        self._rows, self._size = [], 0
        head, values = f"INSERT INTO {self._table} VALUES ", f"({','.join('?' * len(rows[0]))})"
        # A prepared statement retains its last values, so each table has only two statements.
        if len(rows) == _BUFFERED_ROWS:
            statement = head + ",".join([values] * len(rows))
            self._database.execute(statement, tuple(chain.from_iterable(rows)))
        else:
            self._database.executemany(head + values, rows)


def require_scratch_space(estimate: int) -> None:
    """Raise TempSpaceError if an undo's plan of about `estimate` bytes clearly does not fit."""
    purpose = f"the undo's plan is estimated at {mebibytes(estimate)}, and at the least"
    with temp_file_errors(folder := sqlite_folder()):
        require_temp_space(folder, int(0.6 * estimate), purpose)
