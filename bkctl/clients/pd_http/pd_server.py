"""Sends requests to PD's HTTP API, trying several servers in order within one overall deadline.

A server that misbehaves (with an unexpected, truncated, very slow or missing response) uses up at
most its share of the time before the next server is tried.

The policy is that of the gRPC requests: no proxy is used, the same certificates are accepted, and a
leader election is waited for. If no member is running, the request fails without a retry, so that
work on a cluster that is down starts at once.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urljoin, urlsplit

import msgspec
from msgspec import Struct

from bkctl.clients.connections.routes import note_silent, route_to, silent_last, target_of
from bkctl.codec.text.json_text import loads
from bkctl.errors import ClusterError, UsageError
from bkctl.process.deadline import ELECTION_SECONDS, FIRST_CONTACT_SECONDS, Deadline, RetryCause
from bkctl.security import Tls, tls_problem, try_tls, wrapped_errors

if TYPE_CHECKING:
    import urllib3

DEADLINE_SECONDS = 20.0
"""The overall time limit for getting a response from any of the servers."""

_CONNECT_SECONDS = 3.0
# A former leader that hangs must not use up the time for the election.
_RETRY_SECONDS = 6.0
_MAX_ANSWER = 64 << 20  # Each of the 8,192 partitions of a table can have placement rules.
_MAX_ERROR_TEXT = 200
_MAX_REDIRECTS = 5
_CHUNK = 64 << 10
# PD uses status 500 for permanent errors too, so only the text identifies an election. A new leader
# is "not bootstrapped" until it has loaded the cluster. Source: PD's pkg/errs/errno.go.
_ELECTION = re.compile(
    rb"redirect|not? leader|leader (is nil|changed)|not started|not bootstrapped", re.IGNORECASE
)


class PdRouteMissingError(UsageError):
    """Every PD server that responded returned HTTP 404, so this version of PD lacks the route."""


class PdUnavailableError(UsageError):
    """PD has had no working leader for longer than an election takes."""


class _DisconnectedError(ValueError):
    """The server accepted the connection and dropped it, as a member that restarts does."""


class _StatusError(ValueError):
    """A response whose HTTP status is not 200."""

    def __init__(self, status: int, content: bytes) -> None:
        super().__init__(f"PD returned HTTP {status}{_error_suffix(content)}")
        self.status = status
        self.is_election = status == HTTPStatus.SERVICE_UNAVAILABLE or (
            status == HTTPStatus.INTERNAL_SERVER_ERROR and bool(_ELECTION.search(content))
        )


def as_struct[Answer](wanted: type[Answer]) -> Callable[[object], Answer]:
    """Return a `read` function for `ask_pd` that converts the response into a struct."""

    def read(document: object) -> Answer:
        try:
            return msgspec.convert(document, wanted)
        except msgspec.ValidationError as e:
            raise ValueError(f"the response has an unexpected form: {e}") from None

    return read


def ask_pd[Answer](
    urls: str,
    path: str,
    read: Callable[[object], Answer],
    tls: Tls | None = None,
    content: bytes | None = None,
) -> Answer:
    """Request `path` from PD, and return the result of calling `read` on the JSON response.

    `urls` is a comma-separated list of PD addresses, which are tried in order. `read` raises
    ValueError for an unexpected document. If `content` (JSON) is specified, it is sent by POST.
    With `tls`, an address without a scheme uses HTTPS. Raise UsageError with each server's error if
    all fail.
    """
    method = "GET" if content is None else "POST"
    return _ask_in_turn(urls, method, path, lambda answer: read(_parse(answer)), tls, content)


def send_to_pd(urls: str, method: str, path: str, content: bytes, tls: Tls | None = None) -> None:
    """Send a POST, PUT or DELETE request to PD, and ignore the body of the response.

    The comma-separated addresses in `urls` are tried in order. Raise UsageError if all of them
    fail.
    """
    _ask_in_turn(urls, method, path, lambda answer: None, tls, content)


def _ask_in_turn[Answer](
    urls: str,
    method: str,
    path: str,
    read: Callable[[bytes], Answer],
    tls: Tls | None,
    content: bytes | None,
) -> Answer:
    endpoints = [url.strip().rstrip("/") for url in urls.split(",") if url.strip()]
    if not endpoints:
        raise UsageError(
            f"--pd {urls!a} contains no PD address; check --pd, which takes a URL like "
            "http://10.0.0.1:2379"
        )
    scheme = "https" if tls else "http"
    endpoints = [each if "://" in each else f"{scheme}://{each}" for each in endpoints]
    election: Deadline | None = None
    while True:
        attempt = Deadline(DEADLINE_SECONDS if election is None else _RETRY_SECONDS)
        errors: dict[str, ValueError] = {}
        for number, endpoint in enumerate(silent_last(endpoints)):
            share = attempt.left / (len(endpoints) - number)
            try:
                return read(
                    _fetch_within(share, _HttpRequest(method, endpoint + path, tls, content))
                )
            except ValueError as e:
                errors[endpoint] = e
        message = "".join(f"{endpoint}: {e}; " for endpoint, e in errors.items()) + "check --pd"
        if not any(map(_is_transient, errors.values())):
            statuses = {e.status for e in errors.values() if isinstance(e, _StatusError)}
            kind = PdRouteMissingError if statuses == {HTTPStatus.NOT_FOUND} else UsageError
            raise kind(message)
        is_pd = any(isinstance(each, _StatusError) for each in errors.values())
        election = election or Deadline(ELECTION_SECONDS if is_pd else FIRST_CONTACT_SECONDS)
        try:
            election.wait(RetryCause.UNREACHABLE, message)
        except ClusterError:
            raise PdUnavailableError(message) from None


def _is_transient(error: ValueError) -> bool:
    if isinstance(error, _StatusError):
        return error.is_election
    return isinstance(error, _DisconnectedError)


class _HttpRequest(Struct, frozen=True):
    """An HTTP request to one PD server."""

    method: str
    url: str
    tls: Tls | None
    content: bytes | None


def _fetch_within(seconds: float, query: _HttpRequest) -> bytes:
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
        return loads(answer, _MAX_ANSWER)
    except ValueError:
        raise ValueError(
            "the response is not valid JSON, so the server is probably not PD"
        ) from None


def _fetch(query: _HttpRequest, seconds: float) -> bytes:
    """Return the body of a successful response; raise ValueError for any failure."""
    from urllib3.exceptions import ConnectTimeoutError, HTTPError, ProtocolError, SSLError

    end = time.monotonic() + seconds
    try:
        return _content(query, end)
    except (HTTPError, OSError, HTTPException) as e:
        if type(e) is ConnectTimeoutError:  # Its subclass is for refused connections.
            note_silent(query.url)
        left = min(_CONNECT_SECONDS, end - time.monotonic())
        refused = _diagnose_tls(query, left, isinstance(e, ProtocolError | SSLError))
        if problem := refused or tls_problem(e):
            raise ValueError(problem) from None
        is_reset = any(isinstance(each, ConnectionResetError) for each in wrapped_errors(e))
        kind = _DisconnectedError if is_reset else ValueError
        raise kind(_describe_connection_error(e)) from None


def _describe_connection_error(error: Exception) -> str:
    """Describe why a request got no response, preferably with the operating system's message."""
    for each in wrapped_errors(error):
        if isinstance(each, ConnectionResetError):
            return (
                "the server reset the connection; if the cluster uses TLS, start the address "
                "with https://"
            )
        if isinstance(each, OSError) and each.strerror:
            return f"PD does not answer ({each.strerror})"
    return f"PD does not answer ({type(error).__name__})"


def _diagnose_tls(query: _HttpRequest, seconds: float, is_disconnected: bool) -> str | None:
    """Find out whether a TLS problem made an HTTPS server drop the connection.

    Return a description of the problem, such as a rejected client certificate, or None if none is
    found. This connects to the server again, for at most `seconds`.
    """
    # While a request is in flight, the disconnect can arrive before the server's alert about the
    # client certificate. The handshake is therefore repeated without a request.
    if not is_disconnected or seconds <= 0:
        return None
    at, name = urlsplit(_routed(query.url)), urlsplit(query.url).hostname or ""
    if at.scheme != "https" or not at.hostname:
        return None
    return try_tls(at.hostname, at.port or 443, query.tls, seconds, "http/1.1", name)


def _routed(url: str) -> str:
    """Return `url` with the address to connect to."""
    target = target_of(url)
    route = route_to(target)
    return url if route == target else urlsplit(url)._replace(netloc=route).geturl()


def _content(query: _HttpRequest, end: float) -> bytes:
    import urllib3

    url = query.url
    for _ in range(_MAX_REDIRECTS + 1):
        scheme = urlsplit(url).scheme
        if scheme not in ("http", "https"):
            raise ValueError("the address is not a URL like http://10.0.0.1:2379")
        context = (query.tls or _default_tls()).context() if scheme == "https" else None
        login = unquote(urlsplit(url).netloc.rpartition("@")[0])
        routed = _routed(url)
        name: dict[str, Any] = {} if routed == url else {"server_hostname": urlsplit(url).hostname}
        left = max(0.1, end - time.monotonic())
        with (
            urllib3.PoolManager(ssl_context=context, **name) as pool,
            pool.request(
                query.method,
                routed,
                body=query.content,
                headers=urllib3.make_headers(basic_auth=login or None),
                timeout=urllib3.Timeout(connect=min(left, _CONNECT_SECONDS), read=left),
                retries=False,
                redirect=False,  # urllib3 would read the entire body of a redirect
                preload_content=False,
            ) as answer,
        ):
            if location := answer.get_redirect_location():
                url = urljoin(url, location)
                continue
            content = _read(answer, end)
            if answer.status != HTTPStatus.OK:
                raise _StatusError(answer.status, content)
            return content
    raise ValueError(f"PD redirected the request more than {_MAX_REDIRECTS} times")


def _default_tls() -> Tls:
    bundle = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE") or ""
    return Tls(ca=Path(bundle) if os.path.isfile(bundle) else None)


def _read(answer: urllib3.BaseHTTPResponse, end: float) -> bytes:
    content = bytearray()
    for piece in answer.stream(_CHUNK, decode_content=True):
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
