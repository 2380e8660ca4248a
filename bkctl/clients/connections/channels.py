"""Open gRPC channels to the servers of a cluster, one per address, with or without TLS."""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING, Any

from bkctl.clients.connections.routes import route_to, target_of
from bkctl.errors import missing_library
from bkctl.security import Tls, try_tls

if TYPE_CHECKING:
    import grpc

_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    # The machine's HTTP proxy settings are not meant for the database's own network.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_reconnect_backoff_ms", 3_000),
    ("grpc.initial_reconnect_backoff_ms", 200),
    # This is the time limit for connecting. With 20 s, dropped packets would use up every request.
    ("grpc.min_reconnect_backoff_ms", 5_000),
)


class Channels:
    """A thread-safe set of gRPC channels, each opened on first use."""

    has_opened_any = False
    """Whether this process has used gRPC, after which a forked process cannot use it."""

    @staticmethod
    def load_library() -> None:
        """Import gRPC, which starts no thread. Raise UsageError if it is not installed."""
        # bkctl's own errors report what the gRPC core would log to stderr.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        # gRPC's own resolver ignores nsswitch.conf, and waits for DNS for a name in /etc/hosts.
        os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
        try:
            import grpc  # noqa: F401
        except ImportError:
            raise missing_library("connecting to PD and TiKV", "grpcio>=1.86.1") from None

    def __init__(self, tls: Tls | None = None) -> None:
        """Create an empty set of gRPC channels that use the TLS settings `tls`.

        Raise UsageError if gRPC is not installed or a TLS file cannot be read.
        """
        self.load_library()
        self._tls = tls
        self._pem = tls.read() if tls else (None, None, None)
        self._open: dict[tuple[str, str], grpc.Channel] = {}
        self._lock = threading.Lock()

    def to(self, address: str, route: str = "") -> grpc.Channel:
        """Return the gRPC channel to an address, which is `host:port` or a URL.

        The channel uses TLS if the URL starts with https:// or TLS files are configured. It
        connects to `route`, which defaults to the choice of `route_to`.
        """
        import grpc

        target = target_of(address)
        route = route or route_to(target)
        with self._lock:
            channel = self._open.get((address, route))
            if channel is None:
                Channels.has_opened_any = True
                name = [] if route == target else [("grpc.ssl_target_name_override", target)]
                options = [*_OPTIONS, *name]
                channel = (
                    grpc.secure_channel(route, grpc.ssl_channel_credentials(*self._pem), options)
                    if self._is_secure(address)
                    else grpc.insecure_channel(route, _OPTIONS)
                )
                self._open[address, route] = channel
            return channel

    def answers(self, address: str, seconds: float) -> bool:
        """Return whether a gRPC server at `address` answers a health check within `seconds`."""
        import grpc

        check: Any = self.to(address).unary_unary("/grpc.health.v1.Health/Check")
        try:
            check(b"", timeout=seconds)
        except grpc.RpcError as e:
            return isinstance(e, grpc.Call) and e.code().name in ("UNIMPLEMENTED", "NOT_FOUND")
        return True

    def tls_problem(self, address: str, seconds: float) -> str | None:
        """Try a TLS handshake with a server that did not respond, and describe why it fails.

        Return None if TLS is not the cause.
        """
        target = target_of(address)
        host, _, port = route_to(target).rpartition(":")
        if not self._is_secure(address) or not port.isdecimal():
            return None
        name = target.rpartition(":")[0].strip("[]")
        return try_tls(host.strip("[]"), int(port), self._tls, seconds, name=name)

    def _is_secure(self, address: str) -> bool:
        return self._tls is not None or address.lower().startswith("https://")

    def close(self) -> None:
        """Close all channels, which cancels the requests in flight."""
        with self._lock:
            channels, self._open = list(self._open.values()), {}
        for channel in channels:
            channel.close()
