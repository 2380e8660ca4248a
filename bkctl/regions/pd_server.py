"""Sends requests to PD's HTTP API, trying several servers in order within one overall deadline.

A server that misbehaves (with an unexpected, truncated, very slow or missing response) uses up at
most its share of the time before the next server is tried.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

from msgspec import Struct

from bkctl.codec.json_text import loads
from bkctl.errors import UsageError
from bkctl.security import Tls, tls_problem, try_tls, wrapped_errors

if TYPE_CHECKING:
    import requests

DEADLINE_SECONDS = 20.0
"""The overall time limit for getting a response from any of the servers."""

_CONNECT_SECONDS = 3.0
_MAX_ANSWER = 4 << 20
_MAX_ERROR_TEXT = 200
_MAX_REDIRECTS = 5
_CHUNK = 64 << 10

_Answer = TypeVar("_Answer")


class PdRouteMissingError(UsageError):
    """Every PD server that responded returned HTTP 404, so this version of PD lacks the route."""


class _StatusError(ValueError):
    """A response whose HTTP status is not 200."""

    def __init__(self, status: int, content: bytes) -> None:
        super().__init__(f"PD returned HTTP {status}{_error_suffix(content)}")
        self.status = status


def ask_pd(
    urls: str,
    path: str,
    read: Callable[[object], _Answer],
    tls: Tls | None = None,
    content: bytes | None = None,
) -> _Answer:
    """Request `path` from PD, and return the result of calling `read` on the JSON response.

    `urls` is a comma-separated list of PD addresses, which are tried in order. `read` raises
    ValueError for an unexpected document. If `content` (JSON) is specified, it is sent by POST.
    With `tls`, an address without a scheme uses HTTPS. Raise UsageError with each server's error if
    all fail.
    """
    method = "GET" if content is None else "POST"
    return _ask_in_turn(urls, method, path, lambda answer: read(_parse(answer)), tls, content)


def send_to_pd(urls: str, method: str, path: str, content: bytes, tls: Tls | None = None) -> None:
    """Send a JSON document to PD by HTTP POST or PUT, and ignore the body of the response.

    The comma-separated addresses in `urls` are tried in order. Raise UsageError if all of them
    fail.
    """
    _ask_in_turn(urls, method, path, lambda answer: None, tls, content)


def _ask_in_turn(
    urls: str,
    method: str,
    path: str,
    read: Callable[[bytes], _Answer],
    tls: Tls | None,
    content: bytes | None,
) -> _Answer:
    endpoints = [url.strip().rstrip("/") for url in urls.split(",") if url.strip()]
    if not endpoints:
        raise UsageError(
            f"--pd {urls!a} contains no PD address; check --pd, which takes a URL like "
            "http://10.0.0.1:2379"
        )
    end = time.monotonic() + DEADLINE_SECONDS
    errors_per_pd_server = []
    statuses: set[int] = set()
    for number, endpoint in enumerate(endpoints):
        if "://" not in endpoint:
            endpoint = f"{'https' if tls else 'http'}://{endpoint}"
        share = (end - time.monotonic()) / (len(endpoints) - number)
        try:
            if urlsplit(endpoint).scheme not in ("http", "https"):
                raise ValueError("the address is not a URL like http://10.0.0.1:2379")
            return read(_fetch_within(share, _Request(method, endpoint + path, tls, content)))
        except ValueError as e:
            errors_per_pd_server.append(f"{endpoint}: {e}")
            if isinstance(e, _StatusError):
                statuses.add(e.status)
    kind = PdRouteMissingError if statuses == {HTTPStatus.NOT_FOUND} else UsageError
    raise kind(f"{'; '.join(errors_per_pd_server)}; check --pd")


class _Request(Struct, frozen=True):
    """An HTTP request to one PD server."""

    method: str
    url: str
    tls: Tls | None
    content: bytes | None

    def prepared(self, session: requests.Session) -> requests.PreparedRequest:
        import requests

        return session.prepare_request(requests.Request(self.method, self.url, data=self.content))

    def settings(self, session: requests.Session) -> dict[str, Any]:
        ca = str(self.tls.ca) if self.tls and self.tls.ca else None
        cert = self.tls.pair if self.tls else None
        return dict(session.merge_environment_settings(self.url, {}, True, ca, cert))


def _fetch_within(seconds: float, query: _Request) -> bytes:
    """Return the response body within `seconds`, or raise ValueError with the reason."""
    outcome: list[bytes | ValueError] = []

    def fetch() -> None:
        try:
            outcome.append(_fetch(query, seconds))
        except ValueError as e:
            outcome.append(e)

    # Use a thread, because a socket timeout applies to each read: one byte per second would never
    # trigger it.
    thread = threading.Thread(target=fetch, daemon=True, name="pd")
    thread.start()
    thread.join(seconds)
    if not outcome:
        raise ValueError(f"PD does not answer within {seconds:.0f} s")
    answer = outcome[0]
    if isinstance(answer, ValueError):
        raise answer
    return answer


def _parse(answer: bytes) -> object:
    try:
        return loads(answer)
    except ValueError:
        raise ValueError(
            "the response is not valid JSON, so the server is probably not PD"
        ) from None


def _fetch(query: _Request, seconds: float) -> bytes:
    """Return the body of a successful response; raise ValueError for any failure."""
    import requests
    import urllib3

    end = time.monotonic() + seconds
    try:
        with requests.Session() as session:
            return _content(session, query, end)
    except (requests.RequestException, urllib3.exceptions.HTTPError, OSError, HTTPException) as e:
        is_disconnected = isinstance(e, requests.ConnectionError) and not isinstance(
            e, requests.Timeout
        )
        refused = _diagnose_tls(
            query, min(_CONNECT_SECONDS, end - time.monotonic()), is_disconnected
        )
        raise ValueError(refused or tls_problem(e) or _describe_connection_error(e)) from None


def _describe_connection_error(error: Exception) -> str:
    """Describe why a request got no response, using the operating system's
    message if there is one.
    """
    for each in wrapped_errors(error):
        if isinstance(each, ConnectionResetError):
            return (
                "the server reset the connection; if the cluster uses TLS, start the address "
                "with https://"
            )
        if isinstance(each, OSError) and each.strerror:
            return f"PD does not answer ({each.strerror})"
    return f"PD does not answer ({type(error).__name__})"


def _diagnose_tls(query: _Request, seconds: float, is_disconnected: bool) -> str | None:
    """Find out whether a TLS problem made an HTTPS server drop the connection.

    Return a description of the problem, such as a rejected client certificate, or None if none is
    found. This connects to the server again, for at most `seconds`.
    """
    # While a request is in flight, the disconnect can arrive before the server's alert about the
    # client certificate. The handshake is therefore repeated without a request.
    if not is_disconnected or seconds <= 0:
        return None
    at = urlsplit(query.url)
    if at.scheme != "https" or not at.hostname:
        return None
    return try_tls(at.hostname, at.port or 443, query.tls, seconds, "http/1.1")


def _content(session: requests.Session, query: _Request, end: float) -> bytes:
    request = query.prepared(session)
    settings = query.settings(session)
    for _ in range(_MAX_REDIRECTS + 1):
        left = max(0.1, end - time.monotonic())
        with session.send(
            request, timeout=(min(left, _CONNECT_SECONDS), left), allow_redirects=False, **settings
        ) as answer:
            if answer.next is not None:
                # Follow redirects here, because requests would read their entire body.
                request = answer.next
                continue
            content = _read(answer, end)
            if answer.status_code != 200:
                raise _StatusError(answer.status_code, content)
            return content
    raise ValueError(f"PD redirected the request more than {_MAX_REDIRECTS} times")


def _read(answer: requests.Response, end: float) -> bytes:
    content = bytearray()
    for piece in answer.iter_content(_CHUNK):
        content += piece
        if len(content) > _MAX_ANSWER:
            raise ValueError(
                f"the response has more than {_MAX_ANSWER:,} bytes, so the server is probably "
                "not PD"
            )
        if time.monotonic() > end:
            raise ValueError("PD did not finish its response in time")
    return bytes(content)


def _error_suffix(content: bytes) -> str:
    """Return the error text of an HTTP response, prefixed with ": ", for appending to a message.

    Return "" unless the text is one short printable line.
    """
    text = content.decode("utf-8", "replace").strip().strip('"')
    return f": {text}" if 0 < len(text) <= _MAX_ERROR_TEXT and text.isprintable() else ""
