"""The SQL session of `restore --tidb`, which tells a failing cluster from a rejected statement."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from bkctl.clients.sql import SqlClient, SqlError, StatementRejectedError
from bkctl.process.events import Routine
from bkctl.tidb.rewrite.rename_rules import TableName

# TiDB is shutting down, the statement or its DDL job was cancelled, the schema is out of date, or
# PD, TiKV or a Region is busy or cannot be reached.
_PASSING = frozenset({1053, 1317, 8027, 8028, 8214, 9001, 9002, 9003, 9004, 9005, 9010, 9011})
_POLL_SECONDS = 0.5
_ENDED = ("synced", "cancelled", "rollback done")


class RestoreSession(SqlClient):
    """A session in which StatementRejectedError says something about the statement or its table.

    Such an error leaves out a table or a foreign key, or fails a table's check. One that only shows
    the state of the cluster is a plain SqlError, which ends the restore so that it can be resumed.
    """

    def rows(self, statement: str, *values: object) -> Sequence[tuple[Any, ...]]:
        """Run a statement and return its rows, or raise SqlError."""
        try:
            return super().rows(statement, *values)
        except StatementRejectedError as e:
            if e.code in _PASSING:
                raise SqlError(str(e), e.code) from None
            raise

    def wait_for_jobs(self, tables: Collection[TableName], notify: Callable[[str], None]) -> None:
        """Wait for the DDL jobs that may concern `tables`, whose names are in lower case.

        TiDB continues a job when its client is killed.
        """
        announced = ""
        while job := next(self._running_jobs(tables), ""):
            if job != announced:
                notify(Routine(f"waiting for TiDB to finish {job} of the earlier run"))
                announced = job
            time.sleep(_POLL_SECONDS)

    def _running_jobs(self, tables: Collection[TableName]) -> Iterator[str]:
        databases = {database for database, _ in tables}
        for job, database, table, kind, *others in self.rows("ADMIN SHOW DDL JOBS 1"):
            name, state = (str(database).lower(), str(table).lower()), str(others[7])
            # A job for a database, or for several tables, does not list their names.
            is_unnamed = name[0] in databases and (not table or kind == "rename tables")
            if state not in _ENDED and "subjob" not in kind and (name in tables or is_unnamed):
                yield f"DDL job {job} ({kind}, {state})"
