"""A fake PD on loopback that responds correctly, incorrectly, byte by byte, or not at all."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

Behaviour = Callable[[socket.socket, threading.Event], None]
"""Takes a connection whose request has been read; the event is set when all is to end."""


def answering(content: bytes, status: str = "200 OK", *headers: str) -> Behaviour:
    """Return a handler that sends an HTTP response; `headers` can override its Content-Length."""
    lines = list(headers)
    if not any("length" in line.lower() for line in lines):
        lines.append(f"Content-Length: {len(content)}")
    head = "\r\n".join([f"HTTP/1.1 {status}", *lines, "Connection: close", "", ""])

    def answer(connection: socket.socket, ended: threading.Event) -> None:
        connection.sendall(head.encode() + content)

    return answer


def silent(connection: socket.socket, ended: threading.Event) -> None:
    """Keep the connection open without responding."""
    ended.wait()


def stalling(connection: socket.socket, ended: threading.Event) -> None:
    """Send the start of a response, and then hang."""
    connection.sendall(b'HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{"gc')
    ended.wait()


def dripping(before: bytes, drop: bytes) -> Behaviour:
    """Return a handler that sends `before` and then repeats `drop`, so no single read times out."""

    def drip(connection: socket.socket, ended: threading.Event) -> None:
        connection.sendall(before)
        while not ended.wait(0.05):
            connection.sendall(drop)

    return drip


def resetting(connection: socket.socket, ended: threading.Event) -> None:
    """Reset the connection in the middle of the response."""
    connection.sendall(b'HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{"gc')
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")


class FakePd:
    """The address of a fake PD server, and the paths that were requested from it."""

    def __init__(self, listener: socket.socket) -> None:
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.paths: list[str] = []


@contextmanager
def fake_pd(behaviour: Behaviour) -> Iterator[FakePd]:
    """Run a fake PD during the `with` block; `behaviour` handles one connection at a time."""
    listener = socket.create_server(("127.0.0.1", 0))
    pd, ended = FakePd(listener), threading.Event()

    def serve() -> None:
        while not ended.is_set():
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            with connection:
                try:
                    request = connection.recv(64 << 10)
                    if request:
                        pd.paths.append(request.split()[1].decode())
                        behaviour(connection, ended)
                except OSError:
                    pass

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield pd
    finally:
        ended.set()
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join()
