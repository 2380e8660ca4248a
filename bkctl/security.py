"""Load the PEM files for TLS connections to a cluster, and explain TLS failures."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason

if TYPE_CHECKING:
    import ssl

_SYSTEM_CA_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Alpine, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Red Hat
    "/etc/ssl/ca-bundle.pem",  # SUSE
)
_MAX_PEM = 4 << 20
# OpenSSL's X509_V_ERR_...: CERT_NOT_YET_VALID, CERT_HAS_EXPIRED, HOSTNAME and IP_ADDRESS_MISMATCH.
_SIGNED = (9, 10, 62, 64)

Pem = tuple[bytes | None, bytes | None, bytes | None]
"""The content of the CA certificate, the private key and the client certificate."""


def system_ca_file() -> str:
    """Return the path of the system's CA certificates, or of certifi's if the system has none."""
    import certifi

    return next(filter(os.path.isfile, _SYSTEM_CA_FILES), None) or certifi.where()


def accept_usual_certificates() -> None:
    """Have urllib3 verify certificates as `Tls.context` does, in the whole process.

    Its strict mode rejects many companies' CAs for a missing extension. The chain, the dates and
    the name are still verified. The clouds' libraries make sessions that take no context.
    """
    from urllib3.util import ssl_

    vars(ssl_)["VERIFY_X509_STRICT"] = 0


class Tls(Struct, frozen=True):
    """The paths of the PEM files for TLS connections to a cluster (--ca, --cert and --key).

    Without `ca`, the system's certificate authorities are trusted.
    """

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    @property
    def pair(self) -> tuple[str, str] | None:
        """The paths of the client certificate and its key, in the form that HTTP clients expect."""
        return (str(self.cert), str(self.key)) if self.cert and self.key else None

    def context(self) -> ssl.SSLContext:
        """Return a client context that verifies the server's certificate and its name."""
        import ssl

        context = ssl.create_default_context(cafile=self.ca)
        # Python sets this flag. It rejects certificates that gRPC and TiDB accept, such as a
        # CA from `openssl req -x509`.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        defaults = ssl.get_default_verify_paths()
        # The OpenSSL of the single file does not know where the system keeps its certificates.
        if not (self.ca or defaults.cafile or defaults.capath):
            context.load_verify_locations(system_ca_file())
        if self.pair:
            context.load_cert_chain(*self.pair)
        return context

    def read(self) -> Pem:
        """Read the CA certificate, the private key and the client certificate, in gRPC's order.

        A file that is not configured is returned as None. Raise UsageError if a file is unreadable.
        """
        return _read("--ca", self.ca), _read("--key", self.key), _read("--cert", self.cert)


class SentTls(Tls, frozen=True):
    """The contents of the TLS files, sent to another machine for its gRPC connections."""

    pem: Pem = (None, None, None)

    def __repr__(self) -> str:
        return "SentTls(...)"

    def read(self) -> Pem:
        return self.pem


def make_tls(
    ca: Path | None, cert: Path | None, key: Path | None, prefix: str = "--"
) -> Tls | None:
    """Validate --ca, --cert and --key and return the TLS settings, or None if none is set.

    The names of the options start with `prefix`. Raise UsageError, naming the option, if a file is
    unreadable or has the wrong contents.
    """
    if ca is None and cert is None and key is None:
        return None
    if (cert is None) != (key is None):
        raise UsageError(
            f"{prefix}{'cert' if cert is None else 'key'} is missing: a TLS client certificate "
            f"requires both {prefix}cert and {prefix}key"
        )
    import ssl  # which most commands do without

    for name, path in (("ca", ca), ("key", key), ("cert", cert)):
        _read(prefix + name, path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca is not None:
        try:
            context.load_verify_locations(ca)
        except (ssl.SSLError, ValueError):
            raise UsageError(
                f"{prefix}ca {ca}: the file contains no certificate in PEM format; specify the "
                "cluster's CA certificate, such as ca.crt"
            ) from None
    if cert is not None and key is not None:
        try:
            # An empty password prevents OpenSSL from prompting for one.
            context.load_cert_chain(cert, key, password=b"")
        except (ssl.SSLError, ValueError):
            raise UsageError(
                f"{prefix}cert {cert} and {prefix}key {key}: cannot load the client certificate. "
                "The files must contain a PEM certificate and its private key, without a password"
            ) from None
    return Tls(ca, cert, key)


def _read(name: str, path: Path | None) -> bytes | None:
    if path is None:
        return None
    try:
        return read_small(path, _MAX_PEM)
    except OSError as e:
        raise UsageError(
            f"{name} {path}: cannot be read ({os_error_reason(e)}); specify a readable PEM file"
        ) from None


def tls_problem(error: BaseException) -> str | None:
    """Explain the TLS failure that caused `error`, in a message for the user.

    Return None if `error` was not caused by TLS.
    """
    import ssl

    for each in wrapped_errors(error):
        if isinstance(each, ssl.SSLEOFError):
            return (
                "the server closed the TLS connection; it may require a different client "
                "certificate (--cert, --key)"
            )
        if isinstance(each, ssl.SSLError) and each.reason:
            return _explain_ssl_error(each)
    return None


def wrapped_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and every exception that it wraps, directly or indirectly."""
    pending: list[object] = [error]
    for each in pending:  # the list grows during the loop
        if isinstance(each, BaseException):
            yield each
            wrapped = (*each.args, getattr(each, "reason", None), each.__cause__, each.__context__)
            pending += [other for other in wrapped if not any(other is known for known in pending)]


def _explain_ssl_error(error: ssl.SSLError) -> str:
    import ssl

    reason = error.reason.upper().replace(" ", "_")
    if isinstance(error, ssl.SSLCertVerificationError):
        problem = (
            f"the server's certificate failed verification: {error.verify_message.rstrip('.')}"
        )
        is_signed = error.verify_code in _SIGNED
        return problem if is_signed else f"{problem} (--ca must contain the CA that signed it)"
    if "ALERT_CERTIFICATE_REQUIRED" in reason:
        return "the server requires a client certificate; specify --cert and --key"
    if "ALERT" in reason:
        why = reason.partition("ALERT_")[2].replace("_", " ").lower()
        return f"the server rejected the client certificate ({why}); check --cert and --key"
    if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "RECORD_LAYER_FAILURE"):
        return "the server does not use TLS; remove --ca, --cert, --key and https://"
    return f"the TLS connection failed ({reason.replace('_', ' ').lower()})"


def try_tls(
    host: str, port: int, tls: Tls | None, seconds: float, protocol: str = "h2", name: str = ""
) -> str | None:
    """Open a test TLS connection to a server, to find out whether TLS made a request fail.

    Return a message for the user that explains the TLS problem, or None if none is found. `seconds`
    is the connection timeout, and `protocol` is the ALPN protocol to offer. The certificate must be
    valid for `name`, which defaults to `host`.
    """
    import socket

    if isinstance(tls, SentTls):  # Python loads a client certificate only from a file.
        return None
    try:
        context = (tls or Tls()).context()
        context.set_alpn_protocols([protocol])
        with (
            socket.create_connection((host, port), seconds) as plain,
            context.wrap_socket(plain, server_hostname=name or host) as connection,
        ):
            # In TLS 1.3, the server rejects a client certificate only after the handshake.
            connection.settimeout(seconds / 4)
            with contextlib.suppress(TimeoutError):
                connection.recv(1)
    except (OSError, OverflowError, ValueError) as e:
        return tls_problem(e)
    return None
