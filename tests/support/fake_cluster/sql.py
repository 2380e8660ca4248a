"""A server that implements enough of the MySQL protocol to receive statements.

The caller provides the results: its function `answer` returns the rows for each statement.
"""

from __future__ import annotations

import hashlib
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

from tests.sql_forms.watch import note

_SCRAMBLE = b"12345678" + b"abcdefghijkl"
_PLUGIN = b"mysql_native_password\0"
# Protocol 4.1, secure connections, plugins and transactions, but not CLIENT_DEPRECATE_EOF.
_CAPABILITIES = 0x00088200 | 0x00002000 | 0x00000008
_TLS = 0x00000800
_AUTOCOMMIT = 2
_TEXT, _UTF8MB4 = 0xFD, 45
_QUIT, _INIT_DB, _QUERY, _PING = 1, 2, 3, 14

Rows = Sequence[Sequence[object]]


class SqlProblem(Exception):
    """An SQL error with its MySQL error code."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class SqlServer:
    """Listens on a free loopback port within the `with` block, and requires `password`."""

    def __init__(
        self,
        answer: Callable[[str], Rows],
        password: str | bytes = "",
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.answer, self._tls = answer, tls
        self._password = password.encode() if isinstance(password, str) else password
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.statements: list[str] = []
        self._open: list[socket.socket] = []
        self._thread = threading.Thread(target=self._accept)

    def __enter__(self) -> SqlServer:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.close_all()
        self._thread.join()

    def close_all(self) -> None:
        """Close all sessions, and stop accepting connections."""
        for side in (self._listener, *self._open):
            with suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)
            side.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _address = self._listener.accept()
            except OSError:
                return
            # A response has several small packets, which Nagle's algorithm would delay.
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._open.append(client)
            threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        # Close the connection on any error, so that the client does not wait forever.
        with client, suppress(OSError, EOFError), ExitStack() as stack:
            _send(client, 0, _greeting(_CAPABILITIES | (_TLS if self._tls else 0)))
            number, response = _receive(client)
            if self._tls:
                client = stack.enter_context(self._tls.wrap_socket(client, server_side=True))
                self._open.append(client)
                number, response = _receive(client)
            if not self._is_right(response):
                _send(client, number + 1, _error(SqlProblem(1045, "Access denied for user")))
                return
            _send(client, number + 1, _OK)
            while True:
                number, command = _receive(client)
                if command[0] == _QUIT:
                    return
                if command[0] in (_PING, _INIT_DB):
                    _send(client, 1, _OK)
                elif command[0] == _QUERY:
                    self._query(client, command[1:].decode())

    def _query(self, client: socket.socket, statement: str) -> None:
        note(statement)
        self.statements.append(statement)
        try:
            rows = self.answer(statement)
        except SqlProblem as problem:
            _send(client, 1, _error(problem))
            return
        packets = _result(rows) if rows else [_OK]
        for number, packet in enumerate(packets, 1):
            _send(client, number, packet)

    def _is_right(self, response: bytes) -> bool:
        """Return whether a handshake response has the right mysql_native_password proof."""
        user_end = response.index(b"\0", 32)
        size = response[user_end + 1]
        proof = response[user_end + 2 : user_end + 2 + size]
        if not self._password:
            return not proof
        once = hashlib.sha1(self._password).digest()
        mask = hashlib.sha1(_SCRAMBLE + hashlib.sha1(once).digest()).digest()
        return proof == bytes(a ^ b for a, b in zip(once, mask, strict=True))


_OK = b"\0\0\0" + struct.pack("<HH", _AUTOCOMMIT, 0)
_EOF = b"\xfe" + struct.pack("<HH", 0, _AUTOCOMMIT)


def _greeting(capabilities: int) -> bytes:
    return (
        b"\x0a5.7.25-TiDB-v5.2.0\0"
        + struct.pack("<I", 1)
        + _SCRAMBLE[:8]
        + b"\0"
        + struct.pack("<HBHH", capabilities & 0xFFFF, _UTF8MB4, _AUTOCOMMIT, capabilities >> 16)
        + bytes([len(_SCRAMBLE) + 1])
        + bytes(10)
        + _SCRAMBLE[8:]
        + b"\0"
        + _PLUGIN
    )


def _result(rows: Rows) -> list[bytes]:
    column = b"".join(map(_text, (b"def", b"", b"", b"", b"c", b"c")))
    column += b"\x0c" + struct.pack("<HIBHBH", _UTF8MB4, 1024, _TEXT, 0, 0, 0)
    cells = [
        b"".join(b"\xfb" if each is None else _text(str(each).encode()) for each in row)
        for row in rows
    ]
    return [bytes([len(rows[0])]), *[column] * len(rows[0]), _EOF, *cells, _EOF]


def _error(problem: SqlProblem) -> bytes:
    return b"\xff" + struct.pack("<H", problem.code) + b"#HY000" + str(problem).encode()


def _text(data: bytes) -> bytes:
    size = bytes([len(data)]) if len(data) < 251 else b"\xfc" + struct.pack("<H", len(data))
    return size + data


def _send(client: socket.socket, number: int, packet: bytes) -> None:
    client.sendall(struct.pack("<I", len(packet))[:3] + bytes([number % 256]) + packet)


def _receive(client: socket.socket) -> tuple[int, bytes]:
    head = _exactly(client, 4)
    return head[3], _exactly(client, int.from_bytes(head[:3], "little"))


def _exactly(client: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        piece = client.recv(size - len(data))
        if not piece:
            raise EOFError
        data += piece
    return data
