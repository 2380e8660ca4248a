"""Run a company's web proxy: it demands a password, and knows names that its clients do not."""

from __future__ import annotations

import base64
import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator, Mapping
from multiprocessing.connection import wait as wait_ready

PASSWORD = "s3cret-of-tests"
_LOGIN = base64.b64encode(f"dba:{PASSWORD}".encode())


class _Handler(socketserver.StreamRequestHandler):
    rbufsize = 0

    def handle(self):
        head = []
        while line := self.rfile.readline().strip():
            head.append(line)
        if not head:
            return
        method, target, _ = head[0].decode().split()
        self.server.targets.append(target)
        self.server.clients.add(self.client_address[0])
        if not any(line.endswith(b"Basic " + _LOGIN) for line in head):
            self._answer("407 Proxy Authentication Required")
        elif method != "CONNECT" or target not in self.server.routes:
            self._answer("403 Forbidden")
        else:
            with (
                contextlib.suppress(OSError),
                socket.create_connection(self.server.routes[target]) as upstream,
            ):
                self.wfile.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
                peers = {self.connection: upstream, upstream: self.connection}
                while data := (source := wait_ready(peers)[0]).recv(1 << 16):
                    peers[source].sendall(data)

    def _answer(self, status):
        self.wfile.write(f"HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n".encode())


@contextlib.contextmanager
def web_proxy(
    routes: Mapping[str, tuple[str, int]], host: str = "127.0.0.1"
) -> Iterator[socketserver.TCPServer]:
    """Run a proxy that connects only to the HOST:PORT keys of `routes`, at their addresses.

    The server's `url` includes the password, and `targets` lists what its `clients` asked for.
    """
    with socketserver.ThreadingTCPServer((host, 0), _Handler) as server:
        server.daemon_threads, server.routes, server.targets = True, routes, []
        server.clients = set()
        server.url = f"http://dba:{PASSWORD}@{host}:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
