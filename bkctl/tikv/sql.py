"""Statements to a TiDB server, by the MySQL protocol.

Each session has sql_mode '' and the time zone UTC, as statements of `tidb.create_table` want it,
and looks at no foreign keys.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from bkctl.errors import ClusterError, UsageError, missing_library

if TYPE_CHECKING:
    from pymysql.connections import Connection

DEFAULT_PORT = 4000
_CONNECT_SECONDS = 15
_CLIENT_ERRORS = range(2000, 3000)
_SETTINGS = (
    "SET SESSION sql_mode = '', time_zone = '+00:00', foreign_key_checks = 0, "
    "max_execution_time = 0"
)


class SqlServer(Struct, frozen=True):
    """Where a TiDB listens, and who we are there; with `ca`, it must show a certificate of that."""

    host: str
    port: int = DEFAULT_PORT
    user: str = "root"
    password: str = ""
    ca: Path | None = None

    @classmethod
    def at(
        cls, address: str, user: str = "root", password: str = "", ca: Path | None = None
    ) -> SqlServer:
        """That at `host:port`; UsageError for what is none."""
        host, colon, port = address.rpartition(":")
        if not colon or (":" in host and not host.startswith("[")):
            host, port = address, str(DEFAULT_PORT)
        if not host or not (port.isascii() and port.isdecimal()) or not 0 < int(port) < 1 << 16:
            raise UsageError(f"--tidb {address!a} is no address; write HOST:PORT")
        return cls(host.strip("[]"), int(port), user, password, ca)

    def __str__(self) -> str:
        return f"TiDB at {self.host}:{self.port}"


class SqlError(ClusterError):
    """What a server says to a statement that it does not do; `code` is MySQL's."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


class StatementRejectedError(SqlError):
    """The server answered a statement with an error; the connection still works."""


class SqlClient:
    """A session, made anew where it was lost between two statements; for one thread at a time."""

    def __init__(self, server: SqlServer) -> None:
        """Connect; UsageError where PyMySQL is missing or the user may not, else ClusterError."""
        self.server = server
        self._lock = threading.Lock()
        self._connection = self._connect()

    def _connect(self) -> Connection[Any]:
        try:
            import pymysql
        except ImportError:
            raise missing_library("connecting to TiDB", "pymysql>=1.1") from None
        server = self.server
        try:
            connection: Connection[Any] = pymysql.connect(
                host=server.host,
                port=server.port,
                user=server.user,
                password=server.password,
                charset="utf8mb4",
                autocommit=True,
                connect_timeout=_CONNECT_SECONDS,
                init_command=_SETTINGS,
                ssl_ca=str(server.ca) if server.ca else None,
                ssl_verify_identity=True if server.ca else None,
            )
        except (pymysql.MySQLError, OSError, RuntimeError) as e:
            code, message = _told(e)
            if code in _DENIED:
                raise UsageError(
                    f"{server}: {message}; check --tidb-user, and BKCTL_TIDB_PASSWORD or "
                    "--tidb-password-file"
                ) from None
            raise ClusterError(f"{server} cannot be reached: {message}") from None
        return connection

    def __enter__(self) -> SqlClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End the session, and what it is doing."""
        if self._connection.open:
            self._connection.close()

    def rows(self, statement: str, *values: object) -> Sequence[tuple[Any, ...]]:
        """What a statement gives, its `%s` being `values`; SqlError where it is not done."""
        import pymysql

        with self._lock:
            try:
                self._check_session()
                with self._connection.cursor() as cursor:
                    cursor.execute(statement, values or None)
                    return tuple(cursor.fetchall())
            except (pymysql.MySQLError, OSError) as e:
                code, message = _told(e)
                is_lost = not code or code in _CLIENT_ERRORS or isinstance(e, OSError)
                error = SqlError if is_lost else StatementRejectedError
                raise error(f"{self.server}: {message} (error {code})", code) from None

    def _check_session(self) -> None:
        """Have a session that answers: servers, and what stands before them, end idle ones."""
        import pymysql

        try:
            self._connection.ping(reconnect=False)
        except (pymysql.MySQLError, OSError):
            self._connection = self._connect()


# Of access: by password, to a database, by host, by certificate.
_DENIED = frozenset({1044, 1045, 1130, 1698, 3159})


def _told(error: Exception) -> tuple[int, str]:
    """MySQL's number of an error, 0 for none, and its text on one line."""
    code = error.args[0] if error.args and isinstance(error.args[0], int) else 0
    text = str(error.args[1]) if len(error.args) > 1 else str(error) or type(error).__name__
    return code, " ".join(text.split())
