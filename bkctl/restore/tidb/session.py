"""The SQL session of `restore --tidb`, which tells a failing cluster from a rejected statement."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any

from bkctl.clients.sql import SqlClient, SqlError, StatementRejectedError
from bkctl.errors import BkctlError
from bkctl.process import phases
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.rewrite.write_rules import SERVER_ZONE_QUERY, UTC, server_zone
from bkctl.tidb.schema.ddl import string_literal
from bkctl.verdict.notice import Notify, routine

_INTERRUPTED, _UNKNOWN_ERROR = 1317, 1105
_GROUP = (
    "a resource group stopped the statement",
    "lift the group's QUERY_LIMIT, RU_PER_SEC or QUERY WATCH, or use a --tidb-user outside it",
)
_MEMORY = (
    "a memory limit stopped the statement",
    "raise the global tidb_mem_quota_query or tidb_server_memory_limit, or use another TiDB server",
)
_DISK = "TiDB lacks disk space for the statement", "free space in its temporary directories"
# What has stopped a statement, and what helps, by error number. Source: TiDB's pkg/errno.
_LIMITS = {
    _INTERRUPTED: ("the statement was killed", "exempt --tidb-user from what kills long queries"),
    3024: ("a time limit stopped the statement", "remove the binding that sets that limit"),
    8274: ("a limit on keys stopped the statement", "raise the global tidb_max_keys_read"),
    8276: ("TiKV lacks disk space for the statement", "free space, and resume the DDL job"),
    **dict.fromkeys((8001, 8175, 8176), _MEMORY),
    **dict.fromkeys((8252, 8253, 8254), _GROUP),
    8256: _DISK,
}
# TiDB has no numbers for these, or had none before 7.5.
_UNNUMBERED_LIMITS = {
    "exceeding the allowed memory limit": _MEMORY,
    "Out Of Memory Quota": _MEMORY,
    "Out Of Global": _MEMORY,
    "Out Of Quota For Local Temporary Space": _DISK,
}
# PD, TiKV or a Region is busy or cannot be reached. TiDB has then retried for about 40 seconds.
_STALLS = frozenset({9001, 9002, 9003, 9004, 9005, 9010, 9011})
_READ_ATTEMPTS = 3
_POLL_SECONDS = 0.5
_ENDED = ("synced", "cancelled", "rollback done")


class Watcher:
    """Calls a function regularly during a `with` block that waits for TiDB."""

    def __init__(self, call: Callable[[], None], seconds: float | None = None) -> None:
        self._call, self._seconds, self._ended = call, seconds, threading.Event()
        self._thread = threading.Thread(target=self._watch, name="sql-watcher", daemon=True)

    def _watch(self) -> None:
        while not self._ended.wait(self._seconds or _POLL_SECONDS):
            self._call()

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *error: object) -> None:
        self._ended.set()
        self._thread.join()


@contextmanager
def sql_phase(name: str) -> Iterator[None]:
    """Tell the user regularly that TiDB is still working on the statements of the `with` block."""
    with phases.phase(name), Watcher(phases.waiting):
        yield


class LimitError(SqlError):
    """A limit or a kill has stopped a statement, which says nothing about the data."""

    def __init__(self, error: SqlError, cause: str, remedy: str) -> None:
        super().__init__(f"{cause} ({error})", error.code, remedy=remedy)


def _reinterpret(error: StatementRejectedError) -> SqlError:
    """Return `error`, or another class of error if it shows only the state of the cluster."""
    limit = _LIMITS.get(error.code)
    if error.code == _UNKNOWN_ERROR:
        limit = next((e for words, e in _UNNUMBERED_LIMITS.items() if words in str(error)), None)
    if limit is not None:
        return LimitError(error, *limit)
    return SqlError(str(error), error.code) if error.is_about_cluster else error


class RestoreSession(SqlClient):
    """A session in which StatementRejectedError says something about the statement or its table.

    Such an error leaves out a table or a foreign key, or fails a table's check. One that only shows
    the state of the cluster is a plain SqlError, which ends the restore so that it can be resumed.
    So does a LimitError, unless the restore can do without the statement.
    """

    def rows(self, statement: str, *values: object) -> Sequence[tuple[Any, ...]]:
        """Run a statement and return its rows, or raise SqlError. A read outlasts a stall."""
        attempts = _READ_ATTEMPTS if statement.startswith(("SELECT", "ADMIN", "ANALYZE")) else 1
        while True:
            attempts -= 1
            try:
                return super().rows(statement, *values)
            except StatementRejectedError as e:
                if not (attempts and e.code in _STALLS):
                    raise _reinterpret(e) from None

    @cached_property
    def server_zone(self) -> str:
        """The time zone of new sessions."""
        return next((server_zone(*row) for row in self.rows(SERVER_ZONE_QUERY)), UTC)

    @contextmanager
    def in_zone(self, zone: str) -> Iterator[None]:
        """Run the statements of the block in a time zone, also after a reconnection."""
        if zone == UTC:
            yield
            return
        usual, self._settings = self._settings, [f"SET time_zone = {string_literal(zone)}"]
        try:
            self.rows(self._settings[0])
            yield
        finally:
            self._settings = usual
            self.close()  # The next statement gets a new session.

    def rows_until(self, deadline: float, statement: str) -> Sequence[tuple[Any, ...]]:
        """Run a statement that the restore can do without, until a `time.monotonic` deadline.

        Raise StatementRejectedError if it has not ended by then, or if a limit stops it.
        """
        if time.monotonic() < deadline:
            ids = [int(each) for (each,) in self.rows("SELECT CONNECTION_ID()")]
            try:
                with Watcher(lambda: self._kill(ids, deadline)):
                    return self.rows(statement)
            except LimitError as e:
                if e.code != _INTERRUPTED or time.monotonic() < deadline:
                    raise StatementRejectedError(e.problem, e.code) from None
        raise StatementRejectedError("it would have delayed the restore", _INTERRUPTED)

    def _kill(self, ids: Sequence[int], deadline: float) -> None:
        # Unlike KILL TIDB, this cannot reach another client's session behind a load balancer.
        for each in ids if time.monotonic() >= deadline else ():
            with suppress(BkctlError), SqlClient(self.server) as other:  # It is tried again.
                other.rows(f"KILL QUERY {each}")

    def wait_for_jobs(self, tables: Collection[TableName], notify: Notify) -> None:
        """Wait for the DDL jobs that may concern `tables`, whose names are in lower case.

        TiDB continues a job when its client is killed.
        """
        announced = ""
        while job := next(self._running_jobs(tables), ""):
            if job != announced:
                notify(routine(f"waiting for TiDB to finish {job} of the earlier run"))
                announced = job
            time.sleep(_POLL_SECONDS)

    def _running_jobs(self, tables: Collection[TableName]) -> Iterator[str]:
        databases = {database for database, _ in tables}
        for job, database, table, kind, *others in self.rows("ADMIN SHOW DDL JOBS 1"):
            name, state = (str(database).lower(), str(table).lower()), str(others[7])
            # A job for a database, or for several tables, does not list their names.
            is_unnamed = name[0] in databases and (not table or kind.endswith(" tables"))
            if state not in _ENDED and "subjob" not in kind and (name in tables or is_unnamed):
                yield f"DDL job {job} ({kind}, {state})"
