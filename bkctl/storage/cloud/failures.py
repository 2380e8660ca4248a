"""Convert HTTP error responses and network failures into StorageErrors with a remedy.

Exceptions from HTTP clients quote URLs, which may contain signatures and upload tokens, so their
text is never included. The service's own message is included, shortened to one line.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import parsedate_to_datetime
from urllib.parse import urlsplit
from urllib.request import getproxies_environment

from bkctl.errors import StorageError
from bkctl.storage.base import DeniedError, TransientError, UnavailableError, failure
from bkctl.storage.cloud.options import CA_VARIABLES, ca_variable
from bkctl.storage.on_host import this_host

_LONGEST_PAUSE = 120.0
_TUNNEL_STATUS = re.compile(r"Tunnel connection failed: (\d{3})")
_URL_ERRORS = frozenset({"InvalidProxyURL", "LocationParseError"})
# How http.client and requests refuse to send a request; neither has a class for only that.
_INVALID_REQUEST = re.compile(
    r"Invalid header (name|value) b|Invalid leading whitespace|URL can't contain control characters"
)
_CHECK_PROXY = "check the proxy in HTTPS_PROXY or HTTP_PROXY, and whether NO_PROXY should apply"

TRANSIENT_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
CHECK_KEY = "check that the object's encryption key is enabled, and may be used"

_CHECKS = {
    400: "check the options in the storage URL",
    401: "check the credentials",
    403: "check that these credentials may list, read, write and delete in this bucket",
    404: "check the bucket's name and the endpoint",
    407: "check the user and password in the proxy's URL",
    408: "check the network",
    411: "check that the endpoint is an object storage service",
    412: (
        "another run is writing to the same location; let one of them finish before starting "
        "the other"
    ),
    429: "the service limits requests; lower --jobs or --rate-limit",
    501: "the service does not support this request; use another endpoint",
}
_WHAT = {
    401: "credentials are missing or refused",
    403: "permission denied",
    404: "no such bucket",
    407: "the proxy refuses the login",
    429: "too many requests",
}


def status_failure(
    url: str,
    name: str,
    what: str,
    status: int,
    message: str = "",
    *,
    transient: bool = False,
    denied: bool = False,
    check: str = "",
    retry_after: str | None = None,
) -> StorageError:
    """Build the StorageError for a request that a cloud service answered with an HTTP error.

    url, name    the storage URL and the object's name
    what         a phrase that says which operation failed, such as "cannot be written"
    message      the service's error text
    transient    if true, the error is retryable whatever the HTTP status is
    denied       if true, the service refuses this object, and may still serve others
    check        advice for the user, which replaces the default advice for the status
    retry_after  the response's Retry-After header
    """
    reason = _WHAT.get(status, "the service failed" if status >= 500 else "the request is refused")
    service_message = _shortened(message)
    reason = (
        f"{what} ({reason}, status {status}{': ' + service_message if service_message else ''})"
    )
    fallback = "check the service's state" if status >= 500 else _CHECKS[400]
    check = check or _CHECKS.get(status, fallback)
    error = failure(url, name, reason, check)
    if transient or status in TRANSIENT_STATUSES:
        return TransientError(str(error), is_answer=status > 0, pause=_seconds(retry_after))
    if denied:
        return DeniedError(str(error), url)
    return UnavailableError(str(error)) if status in (401, 403) else error


def missing_right(right: str) -> str:
    """Return the advice for a request that was denied, and needs the permission `right`."""
    return f"check that these credentials have {right} here (see security.md in the manual)"


def _seconds(retry_after: str | None) -> float:
    """Return the delay in seconds that a Retry-After header (seconds or a date) requests."""
    text = (retry_after or "").strip()
    if text.isascii() and text.isdigit():
        return min(float(text), _LONGEST_PAUSE)
    try:
        until = parsedate_to_datetime(text).timestamp()
    except (ValueError, TypeError, OverflowError):
        return 0.0
    return min(max(until - time.time(), 0.0), _LONGEST_PAUSE)


def damaged(url: str, name: str, what: str) -> TransientError:
    """Build the error for an upload or download of an object whose checksum or length is wrong."""
    error = failure(url, name, what, "if this happens again, check the network and its proxies")
    return TransientError(str(error))


@contextmanager
def reporting_invalid_requests(url: str, name: str, what: str) -> Iterator[None]:
    """Raise a StorageError that is not retried if the client cannot build a request in the block.

    The clients raise the same classes for that as for a network failure or a malformed response.
    """
    try:
        yield
    except Exception as e:
        if isinstance(e, StorageError) or not any(map(_is_invalid_request, _chain(e))):
            raise
        what = f"{what} (a credential or a setting has a character that no request can contain)"
        check = "look for a line break or stray character in the access key, token or account name"
        raise failure(url, name, what, check) from None  # The cause quotes the credential.


def _is_invalid_request(error: BaseException) -> bool:
    return isinstance(error, UnicodeEncodeError) or bool(_INVALID_REQUEST.match(str(error)))


def network_failure(
    url: str, name: str, what: str, endpoint: str, error: BaseException
) -> StorageError:
    """Build the error for a request that received no response or an incomplete one."""
    host = urlsplit(endpoint).netloc.rpartition("@")[2] or endpoint
    reason, check, is_final = _network_reason(url, error)
    if problem := this_host().proxy_problem:
        check = f"{check}. With the control machine's proxy, the host got: {problem}"
    line = failure(url, name, f"{what} ({host}: {reason})", check)
    return line if is_final else TransientError(str(line))


def _network_reason(url: str, error: BaseException) -> tuple[str, str, bool]:
    """Return the reason for a network failure, the advice, and whether a retry is useless."""
    chain = tuple(_chain(error))
    for e in chain:
        if isinstance(e, ssl.SSLCertVerificationError):
            detail = _shortened(getattr(e, "verify_message", None) or "")
            reason = "its certificate is not trusted" + (f": {detail}" if detail else "")
            return reason, _certificate_advice(url), True
        if isinstance(e, OSError) and (found := _TUNNEL_STATUS.match(str(e))):
            check = _CHECKS[407] if found[1] == "407" else _CHECK_PROXY
            return f"the proxy answers with status {found[1]}", check, False
    if any(type(e).__name__ in _URL_ERRORS for e in chain) and getproxies_environment():
        check = "write special characters in its password as %XX, in HTTPS_PROXY or HTTP_PROXY"
        return "the proxy's URL is not valid", check, True
    reason, check, is_final = _connection_reason(chain)
    if any("Proxy" in type(e).__name__ for e in chain):
        return f"no connection through the proxy: {reason}", _CHECK_PROXY, is_final
    return reason, check, is_final


def _certificate_advice(url: str) -> str:
    """Return the advice for an untrusted certificate, given the CA settings that are in use."""
    if re.search("[?&]ca=", url):
        source = "the file in the option ca"
    elif "" in this_host().ca_files:
        source = "the control machine's CA file"
    else:
        source = ca_variable() or ""
    if source:
        return f"check the certificate's host name and dates, and that its CA is in {source}"
    if name := next(filter(os.environ.get, CA_VARIABLES), None):
        return f"correct {name}, because {_shortened(os.environ[name])} is not a file"
    return "for a private CA add the option ca=FILE, or set SSL_CERT_FILE"


def _connection_reason(chain: tuple[BaseException, ...]) -> tuple[str, str, bool]:
    names = {type(e).__name__ for e in chain}
    if any(isinstance(e, socket.gaierror) for e in chain) or "NameResolutionError" in names:
        return "host name not found", "check the endpoint and DNS", False
    if any(isinstance(e, ConnectionRefusedError) for e in chain):
        return "connection refused", "check the endpoint and its port", False
    if any(isinstance(e, TimeoutError) for e in chain) or any("Timeout" in n for n in names):
        return "timed out", "check the endpoint, the network and firewalls", False
    if any(isinstance(e, ssl.SSLError) for e in chain):
        return "TLS connection failed", "check http:// or https:// in the endpoint", False
    if "HTTPError" in names:
        return "the service failed", "check the service's state", False
    return "connection lost", "check the endpoint and the network", False


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and, recursively, its underlying causes.

    HTTP client libraries wrap the original network error in several different ways, all of which
    are followed.
    """
    seen: set[int] = set()
    waiting: list[object] = [error]
    while waiting:
        e = waiting.pop()
        if not isinstance(e, BaseException) or id(e) in seen:
            continue
        seen.add(id(e))
        yield e
        waiting += [e.__cause__, e.__context__, getattr(e, "reason", None), *e.args]
        waiting += getattr(e, "kwargs", {}).values()


def _shortened(message: str) -> str:
    text = " ".join("".join(c if c.isprintable() else " " for c in message).split())
    return text if len(text) <= 200 else text[:197] + "..."
