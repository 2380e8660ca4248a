"""Run SQL statements on a TiDB server through the MySQL protocol.

Each session uses the SQL mode and the time zone that the statements of `bkctl.tidb.schema.ddl`
require, and does not check foreign keys.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from bkctl.errors import ClusterError, UsageError, missing_library
from bkctl.security import Tls
from bkctl.tidb.schema.ddl import DDL_MODE
from bkctl.user_data import private

if TYPE_CHECKING:
    from typing import Self

    from pymysql.connections import Connection

DEFAULT_PORT = 4000
_CLIENT_ERRORS = range(2000, 3000)
# TiDB is shutting down, the statement or its DDL job was cancelled, the schema is out of date, GC
# has passed the transaction, or PD, TiKV, TiFlash or a Region is busy or cannot be reached.
_CLUSTER_STATES = frozenset(
    {1053, 1317, 8027, 8028, 8120, 8214, 8251, *range(9001, 9007), 9008, *range(9010, 9014)}
)
_SETTINGS = (
    f"SET SESSION sql_mode = '{DDL_MODE}', time_zone = '+00:00', foreign_key_checks = 0, "
    "max_execution_time = 0"
)


class SqlServer(Struct, frozen=True):
    """The address of a TiDB server and the credentials for it.

    If `tls` is set, the connection uses TLS and verifies the server.
    """

    host: str
    port: int = DEFAULT_PORT
    user: str = "root"
    password: str = ""
    tls: Tls | None = None

    @classmethod
    def at(
        cls, address: str, user: str = "root", password: str = "", tls: Tls | None = None
    ) -> SqlServer:
        """Describe the TiDB server at `address`, which is `host` or `host:port`.

        Raise UsageError if the address is invalid.
        """
        host, colon, port = address.rpartition(":")
        if not colon or (":" in host and not host.startswith("[")):
            host, port = address, str(DEFAULT_PORT)
        if not host or not (port.isascii() and port.isdecimal()) or not 0 < int(port) < 1 << 16:
            raise UsageError(f"--tidb {address!a} is not a valid address; write HOST:PORT")
        return cls(host.strip("[]"), int(port), user, password, tls)

    def __str__(self) -> str:
        return f"TiDB at {self.host}:{self.port}"


class SqlError(ClusterError):
    """A statement failed. `code` is the MySQL error number."""

    def __init__(self, message: str, code: int, *, remedy: str = "") -> None:
        super().__init__(message, remedy=remedy)
        self.code = code


class StatementRejectedError(SqlError):
    """The server answered a statement with an error; the connection still works."""

    @property
    def is_about_cluster(self) -> bool:
        """Whether the error shows only the state of the cluster, and nothing about the data."""
        return self.code in _CLUSTER_STATES


class SqlClient:
    """A SQL session that reconnects between statements if needed. Statements run one at a time."""

    def __init__(self, server: SqlServer, settings: Sequence[str] = ()) -> None:
        """Open a SQL session on the TiDB server. The statements `settings` run on each connection.

        Raise UsageError if PyMySQL is not installed or access is denied. Raise ClusterError if the
        server cannot be reached.
        """
        self.server, self._settings = server, settings
        self._lock = threading.Lock()
        self._connection = self._connect()

    def _connect(self) -> Connection[Any]:
        try:
            import pymysql
        except ImportError:
            raise missing_library("connecting to TiDB", "pymysql>=1.2") from None
        from bkctl.clients.sql_login import log_in

        server = self.server
        try:
            connection = log_in(server.host, server.port, server.user, server.password, server.tls)
            connection.query(_SETTINGS)
            for statement in self._settings:
                connection.query(statement)
        except (pymysql.MySQLError, OSError, RuntimeError) as e:
            code, message = _parse_error(e)
            if code in _DENIED:
                raise UsageError(
                    f"cannot log in to {server}: {message}; check --tidb-user, and "
                    "BKCTL_TIDB_PASSWORD or --tidb-password-file. If TLS is required, specify "
                    "--tidb-ca, and for REQUIRE X509 also --tidb-cert and --tidb-key"
                ) from None
            raise ClusterError(
                f"{server} cannot be reached: {message}",
                remedy="check --tidb, and that TiDB is running",
            ) from None
        return connection

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the session, which cancels its running statement."""
        if self._connection.open:
            self._connection.close()

    def rows(self, statement: str, *values: object) -> Sequence[tuple[Any, ...]]:
        """Run a statement with `values` for its `%s` placeholders, and return its rows.

        Raise SqlError if it fails.
        """
        with self._lock, _sql_errors(self.server):
            self._check_session()
            with self._connection.cursor() as cursor:
                cursor.execute(statement, values or None)
                return tuple(cursor.fetchall())

    @contextlib.contextmanager
    def transaction(self) -> Iterator[SqlTransaction]:
        """Start a pessimistic transaction, which is rolled back unless the block commits it."""
        with self._lock:
            self._check_session()
            transaction = SqlTransaction(self.server, self._connection)
            transaction.run("BEGIN PESSIMISTIC")
            try:
                yield transaction
            except StatementRejectedError:
                transaction.run("ROLLBACK")
                raise
            except BaseException:
                self.close()  # a response may be pending, and TiDB rolls back by itself
                raise
            if not transaction.is_committed:
                transaction.run("ROLLBACK")

    def _check_session(self) -> None:
        """Reconnect if necessary, because servers and proxies close idle sessions."""
        import pymysql

        try:
            self._connection.ping(reconnect=False)
        except (pymysql.MySQLError, OSError):
            self._connection = self._connect()


class SqlTransaction:
    """A transaction, which fails instead of reconnecting if the connection is lost."""

    def __init__(self, server: SqlServer, connection: Connection[Any]) -> None:
        self._server, self._connection = server, connection
        self.is_committed = False

    def run(self, statement: str) -> int:
        """Run a statement, and return the number of rows that it changed, or raise SqlError."""
        with _sql_errors(self._server), self._connection.cursor() as cursor:
            changed: int = cursor.execute(statement)
            return changed

    def rows(self, statement: str) -> Sequence[tuple[Any, ...]]:
        """Run a statement and return its rows, or raise SqlError."""
        with _sql_errors(self._server), self._connection.cursor() as cursor:
            cursor.execute(statement)
            return tuple(cursor.fetchall())

    def commit(self) -> None:
        """Commit the transaction, or raise SqlError."""
        self.run("COMMIT")
        self.is_committed = True


@contextlib.contextmanager
def _sql_errors(server: SqlServer) -> Iterator[None]:
    """Convert PyMySQL's errors to SqlError."""
    import pymysql

    try:
        yield
    except (pymysql.MySQLError, OSError) as e:
        code, message = _parse_error(e)
        is_lost = not code or code in _CLIENT_ERRORS or isinstance(e, OSError)
        error = SqlError if is_lost else StatementRejectedError
        raise error(
            f"{server}: {message if is_lost else private(message)} (error {code})", code
        ) from None


# Access denied: for the database, the password, the host, or the lack of TLS.
_DENIED = frozenset({1044, 1045, 1130, 1698, 3159})


def _parse_error(error: Exception) -> tuple[int, str]:
    """Return the MySQL error number (0 if there is none) and the error's text on one line."""
    code = error.args[0] if error.args and isinstance(error.args[0], int) else 0
    text = str(error.args[1]) if len(error.args) > 1 else str(error) or type(error).__name__
    return code, " ".join(text.split())
