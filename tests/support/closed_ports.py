"""Loopback addresses that behave like a port behind a firewall."""

import socket
from contextlib import contextmanager


@contextmanager
def closed_port(kind):
    """Yield an address at which connections are "refused", or their packets are "dropped"."""
    with socket.socket() as server, socket.socket() as first:
        server.bind(("127.0.0.1", 0))
        if kind == "dropped":  # Linux ignores further connections while the queue is full.
            server.listen(0)
            first.connect(server.getsockname())
        yield f"127.0.0.1:{server.getsockname()[1]}"
