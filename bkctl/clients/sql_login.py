"""Log in to a TiDB server with PyMySQL."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pymysql
from pymysql.constants import CLIENT, CR, ER

from bkctl.security import Tls

_CONNECT_SECONDS = 15
_LAST_OF_LATIN_1 = "\xff"


class _TlsConnection(pymysql.Connection):
    """A connection that names the TLS options if the server does not offer TLS."""

    server_capabilities: int

    def _request_authentication(self) -> None:
        if not self.server_capabilities & CLIENT.SSL:
            raise pymysql.OperationalError(
                CR.CR_SSL_CONNECTION_ERROR,
                "the server does not offer TLS, which --tidb-ca and --tidb-cert require",
            )
        super()._request_authentication()  # type: ignore[misc]


def log_in(
    host: str, port: int, user: str, password: str, tls: Tls | None
) -> pymysql.Connection[Any]:
    """Open a connection in autocommit mode, or raise PyMySQL's error."""
    kind: Callable[..., pymysql.Connection[Any]] = _TlsConnection if tls else pymysql.Connection
    connect = partial(
        kind,
        host=host,
        port=port,
        user=_as_typed(user),
        charset="utf8mb4",
        autocommit=True,
        connect_timeout=_CONNECT_SECONDS,
        ssl=None if tls is None else tls.context(),
    )
    try:
        return connect(password=_as_typed(password))
    except pymysql.OperationalError as e:
        # TiDB compares bytes, and the client that set the password may have sent Latin-1.
        is_ambiguous = not password.isascii() and max(password) <= _LAST_OF_LATIN_1
        if e.args[0] != ER.ACCESS_DENIED_ERROR or not is_ambiguous:
            raise
    return connect(password=password.encode("latin-1"))


def _as_typed(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
