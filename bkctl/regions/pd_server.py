"""Asks PD's HTTP API: several servers in turn, within one deadline over all.

Whatever a server does (answer something else, cut its answer, send it a byte at a time, or none at
all), it costs its share of the time, and the next one is asked.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

from msgspec import Struct

from bkctl.codec.json_text import loads
from bkctl.errors import UsageError
from bkctl.security import Tls, errors_behind, tls_problem, try_tls

if TYPE_CHECKING:
    import requests

DEADLINE_SECONDS = 20.0
"""For the answer of any of the servers."""

_CONNECT_SECONDS = 3.0
_MAX_ANSWER = 4 << 20
_MAX_TOLD = 200
_MAX_REDIRECTS = 5
_PIECE = 64 << 10

_Answer = TypeVar("_Answer")


def ask_pd(
    urls: str,
    path: str,
    read: Callable[[object], _Answer],
    tls: Tls | None = None,
    content: bytes | None = None,
) -> _Answer:
    """Ask for `path`; `urls` are one or more, separated by commas, and tried in turn.

    `read` takes the JSON document of an answer, and raises ValueError for one that it cannot be.
    With `content`, a JSON document, it is a POST of that. With `tls`, an address without a scheme
    is one of HTTPS. Raises UsageError, which says what each server answered.
    """
    return _ask_in_turn(urls, path, lambda answer: read(_parse(answer)), tls, content)


def post_to_pd(urls: str, path: str, content: bytes, tls: Tls | None = None) -> None:
    """POST a JSON document and ignore the answer, which need not be JSON; raises as `ask_pd`."""
    _ask_in_turn(urls, path, lambda answer: None, tls, content)


def _ask_in_turn(
    urls: str, path: str, read: Callable[[bytes], _Answer], tls: Tls | None, content: bytes | None
) -> _Answer:
    endpoints = [url.strip().rstrip("/") for url in urls.split(",") if url.strip()]
    if not endpoints:
        raise UsageError(f"--pd {urls!a} names no PD; check --pd: a URL like http://10.0.0.1:2379")
    end = time.monotonic() + DEADLINE_SECONDS
    problems = []
    for number, endpoint in enumerate(endpoints):
        if "://" not in endpoint:
            endpoint = f"{'https' if tls else 'http'}://{endpoint}"
        share = (end - time.monotonic()) / (len(endpoints) - number)
        try:
            if urlsplit(endpoint).scheme not in ("http", "https"):
                raise ValueError("is no URL like http://10.0.0.1:2379")
            return read(_within(share, _Question(endpoint + path, tls, content)))
        except ValueError as e:
            problems.append(f"{endpoint}: {e}")
    raise UsageError(f"{'; '.join(problems)}; check --pd")


class _Question(Struct, frozen=True):
    """What a server is asked for; a POST if it has content."""

    url: str
    tls: Tls | None
    content: bytes | None

    def prepared(self, session: requests.Session) -> requests.PreparedRequest:
        import requests

        method = "GET" if self.content is None else "POST"
        return session.prepare_request(requests.Request(method, self.url, data=self.content))

    def settings(self, session: requests.Session) -> dict[str, Any]:
        ca = str(self.tls.ca) if self.tls and self.tls.ca else None
        cert = self.tls.pair if self.tls else None
        return dict(session.merge_environment_settings(self.url, {}, True, ca, cert))


def _within(seconds: float, question: _Question) -> bytes:
    """A server's answer; ValueError says why there is none."""
    outcome: list[bytes | ValueError] = []

    def fetch() -> None:
        try:
            outcome.append(_fetch(question, seconds))
        except ValueError as e:
            outcome.append(e)

    # A thread of its own, as a timeout of sockets is one of each read: a byte a second meets it.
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
        raise ValueError("the answer is no JSON; is this PD?") from None


def _fetch(question: _Question, seconds: float) -> bytes:
    """The content of an answer; ValueError for anything else."""
    import requests
    import urllib3

    end = time.monotonic() + seconds
    try:
        with requests.Session() as session:
            return _content(session, question, end)
    except (requests.RequestException, urllib3.exceptions.HTTPError, OSError, HTTPException) as e:
        is_cut = isinstance(e, requests.ConnectionError) and not isinstance(e, requests.Timeout)
        refused = _refused(question, min(_CONNECT_SECONDS, end - time.monotonic()), is_cut)
        raise ValueError(refused or tls_problem(e) or _unanswered(e)) from None


def _unanswered(error: Exception) -> str:
    """Why there is no answer, in the system's words if it has any."""
    for each in errors_behind(error):
        if isinstance(each, ConnectionResetError):
            return "it cuts the connection; if the cluster has TLS, write https://"
        if isinstance(each, OSError) and each.strerror:
            return f"PD does not answer ({each.strerror})"
    return f"PD does not answer ({type(error).__name__})"


def _refused(question: _Question, seconds: float, is_cut: bool) -> str | None:
    """What a server that cut a connection has against TLS as it is tried, if that can be had.

    The end of a connection may overtake what the server says of a client's certificate, when a
    request is under way to it. So it is asked again without one.
    """
    if not is_cut or seconds <= 0:
        return None
    at = urlsplit(question.url)
    if at.scheme != "https" or not at.hostname:
        return None
    return try_tls(at.hostname, at.port or 443, question.tls, seconds, "http/1.1")


def _content(session: requests.Session, question: _Question, end: float) -> bytes:
    request = question.prepared(session)
    settings = question.settings(session)
    for _ in range(_MAX_REDIRECTS + 1):
        left = max(0.1, end - time.monotonic())
        with session.send(
            request, timeout=(min(left, _CONNECT_SECONDS), left), allow_redirects=False, **settings
        ) as answer:
            if answer.next is not None:
                # Followed here, as requests reads the whole content of a redirect.
                request = answer.next
                continue
            content = _read(answer, end)
            if answer.status_code != 200:
                raise ValueError(f"PD answers HTTP {answer.status_code}{_told(content)}")
            return content
    raise ValueError(f"PD redirects more than {_MAX_REDIRECTS} times")


def _read(answer: requests.Response, end: float) -> bytes:
    content = bytearray()
    for piece in answer.iter_content(_PIECE):
        content += piece
        if len(content) > _MAX_ANSWER:
            raise ValueError(f"the answer has more than {_MAX_ANSWER:,} bytes; is this PD?")
        if time.monotonic() > end:
            raise ValueError("PD does not end its answer")
    return bytes(content)


def _told(content: bytes) -> str:
    """What a server says of an error, if it is one short line."""
    text = content.decode("utf-8", "replace").strip().strip('"')
    return f": {text}" if 0 < len(text) <= _MAX_TOLD and text.isprintable() else ""
