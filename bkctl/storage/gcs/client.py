"""Create HTTP sessions for Google Cloud Storage, with credentials and rate limiting."""

from __future__ import annotations

import json
import logging
import os
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

import google.auth
import requests
from google.auth.credentials import AnonymousCredentials
from google.auth.exceptions import DefaultCredentialsError, GoogleAuthError
from google.auth.transport.requests import AuthorizedSession, Request
from requests.adapters import HTTPAdapter

from bkctl.errors import UsageError
from bkctl.process.files.small import UnfitFileError, read_small
from bkctl.security import accept_usual_certificates
from bkctl.storage.base import TransientError, failure
from bkctl.storage.cloud.failures import TRANSIENT_STATUSES
from bkctl.storage.cloud.file_part import BLOCK, FileBody
from bkctl.storage.cloud.options import ca_option
from bkctl.storage.limit import ThrottledBody
from bkctl.storage.on_host import this_host
from bkctl.storage.spec import StorageSpec

_SCOPES = ("https://www.googleapis.com/auth/devstorage.read_write",)
_RETAIN_SCOPES = ("https://www.googleapis.com/auth/devstorage.full_control",)
"""The OAuth scopes needed to modify existing objects, and so to set their retention."""

_GOOGLE_HOSTS = ".googleapis.com"
_CONNECTIONS = 32
_THROTTLED_FROM = 4096
_MAX_CREDENTIALS = 1 << 20
_SENT_VARIABLE = "_BKCTL_GCS_CREDENTIALS"
"""On a host, the coordinator's key files as JSON, by `credentials-file` or "" for the default."""
_MAX_SENT = 32 << 10  # Linux limits an environment variable to 128 KiB.

# google.auth logs a warning before each error that bkctl reports, which would duplicate it.
logging.getLogger("google.auth").addHandler(logging.NullHandler())


def emulator_endpoint() -> str | None:
    """Return the URL that STORAGE_EMULATOR_HOST names, or None if it is unset or empty.

    Google's Python client expects a URL there, and the Go client also accepts HOST:PORT, which
    means HTTP. Raises UsageError for anything else, so that a mistake never selects the real
    service.
    """
    value = os.environ.get("STORAGE_EMULATOR_HOST", "").strip()
    if not value:
        return None
    url = value if "://" in value else f"http://{value}"
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or any(character in "@?#" or character.isspace() for character in url):
        # The value is not shown, because it may contain a password.
        raise UsageError(
            "cannot use the Google Cloud Storage emulator: STORAGE_EMULATOR_HOST is not a valid "
            "address. Set it to HOST:PORT or http://HOST:PORT, or unset it to use the real service."
        )
    return url.rstrip("/").removesuffix("/storage/v1")


def open_anonymous_session() -> requests.Session:
    """Return a session for an emulator, which neither looks for credentials nor sends any."""
    return AuthorizedSession(AnonymousCredentials())  # type: ignore[no-untyped-call]


def open_session(spec: StorageSpec, endpoint: str) -> requests.Session:
    """Return a session with the credentials in `spec`, or else the default credentials.

    Sends no request to the storage. Raises StorageError if no credentials are found.
    """
    accept_usual_certificates()
    # Access tokens are requested in a separate session.
    tokens = requests.Session()
    tokens.mount("https://", Adapter(None, ca_option(spec)))
    tokens.hooks["response"].append(_raise_for_outage)
    host = urlsplit(endpoint).hostname or ""
    is_private = not (spec.option("credentials-file") or f".{host}".endswith(_GOOGLE_HOSTS))
    if not is_private:
        with suppress(TransientError):  # The first request looks again, with retries.
            return AuthorizedSession(_credentials(spec), auth_request=Request(tokens))  # type: ignore[no-untyped-call]
    return _LateSession(spec, endpoint, Request(tokens), is_private=is_private)


def _raise_for_outage(answer: requests.Response, **_: object) -> None:
    """Make a failing token server a TransportError, where the library may report a refusal."""
    if answer.status_code in TRANSIENT_STATUSES:
        answer.raise_for_status()


class _LateSession(AuthorizedSession):
    """A session that looks for its credentials when a request needs them.

    If the endpoint `is_private`, the session is anonymous until it demands credentials. It may be a
    private route to GCS, or an emulator, which must not receive them.
    """

    def __init__(
        self, spec: StorageSpec, endpoint: str, tokens: Request, *, is_private: bool
    ) -> None:
        self._spec, self._is_https = spec, urlsplit(endpoint).scheme == "https"
        self._is_private = is_private
        self._anonymous = AnonymousCredentials()  # type: ignore[no-untyped-call]
        super().__init__(self._anonymous, auth_request=tokens)  # type: ignore[no-untyped-call]

    def request(self, *args: Any, **kwargs: Any) -> Any:
        if self.credentials is self._anonymous:
            if self._is_private:
                answer = requests.Session.request(self, *args, **kwargs)
                has_key = os.environ.get("GOOGLE_APPLICATION_CREDENTIALS") or _sent_key("")
                if answer.status_code not in (401, 403) or not (has_key or self._is_https):
                    return answer
                answer.close()
            self.credentials = _credentials(self._spec)
        return super().request(*args, **kwargs)  # type: ignore[no-untyped-call]


def credentials_for_hosts(specs: Sequence[StorageSpec]) -> dict[str, str]:
    """Return environment variables that pass the GCS credentials of `specs` to a remote host."""
    documents = {}
    for spec in specs:
        named = spec.option("credentials-file") or ""
        if path := named or os.environ.get("GOOGLE_APPLICATION_CREDENTIALS"):
            # An unusable file is reported when this machine opens the storage.
            with suppress(OSError, ValueError, RecursionError):
                document = json.loads(read_small(path, _MAX_SENT))
                # Workload identity federation takes its token from a source on this machine.
                if isinstance(document, dict) and "credential_source" not in document:
                    documents[named] = document
    return {_SENT_VARIABLE: json.dumps(documents)}


def _sent_key(path: str) -> object:
    return json.loads(os.environ.get(_SENT_VARIABLE, "{}")).get(path)


def _credentials(spec: StorageSpec) -> Any:
    path = spec.option("credentials-file")
    scopes = _SCOPES if spec.option("retain") is None else _RETAIN_SCOPES
    try:
        sent = _sent_key(path or "")
        if path is not None:
            if sent and not os.access(path, os.R_OK):
                return _load_credentials(sent, scopes)
            return _load_credentials(json.loads(read_small(path, _MAX_CREDENTIALS)), scopes)
        return _load_credentials(sent, scopes) if sent else google.auth.default(scopes=scopes)[0]
    except (DefaultCredentialsError, GoogleAuthError, ValueError, RecursionError, OSError) as e:
        # The exception's text quotes paths and, at times, contents.
        if path is not None:
            what, check = "the credentials file cannot be used", "check its path and content"
        else:
            what = "cannot access Google Cloud Storage: there are no credentials"
            check = (
                "set GOOGLE_APPLICATION_CREDENTIALS, run `gcloud auth application-default "
                "login`, or add ?credentials-file=PATH to the storage URL"
            )
            if this_host().name:
                check = (
                    "set up credentials on that host, or use a service account's key; a gcloud "
                    "login and workload identity federation are not sent to the hosts"
                )
        why = e.strerror if isinstance(e, UnfitFileError) else type(e).__name__
        error = failure(spec.display, "", f"{what} ({why})", check)
        # In Kubernetes, the library finds no credentials while the metadata server is down.
        if path is None and os.environ.get("KUBERNETES_SERVICE_HOST"):
            raise TransientError(str(error)) from e
        raise error from e


def _load_credentials(document: object, scopes: Sequence[str]) -> Any:
    with warnings.catch_warnings():
        # The library warns about untrusted files, which can name the server that receives the
        # secret. The user chose this file.
        warnings.simplefilter("ignore", DeprecationWarning)
        return google.auth.load_credentials_from_dict(document, scopes=scopes)[0]  # type: ignore[no-untyped-call]


class Adapter(HTTPAdapter):
    """A `requests` transport adapter that rate-limits uploads and never retries.

    `take(n)` waits until `n` bytes may be sent. `ca` is the path of the trusted CA certificates.
    The adapter applies `ca` itself, because `requests` lets environment variables override the
    certificates that are set on a session.
    """

    def __init__(self, take: Callable[[int], None] | None, ca: str) -> None:
        self._take, self._ca = take, ca
        super().__init__(pool_connections=4, pool_maxsize=_CONNECTIONS, max_retries=0)

    def init_poolmanager(self, *args: Any, **kwargs: Any) -> None:
        super().init_poolmanager(*args, **kwargs, blocksize=BLOCK)

    def send(
        self, request: requests.PreparedRequest, *args: Any, **kwargs: Any
    ) -> requests.Response:
        body: Any = request.body
        if isinstance(body, FileBody):
            # A request that is resent with a fresh token must restart its body.
            body.seek(0)
            body.take = self._take
            request.headers.pop("Transfer-Encoding", None)
            request.headers["Content-Length"] = str(len(body))
        elif isinstance(body, bytes) and len(body) >= _THROTTLED_FROM:
            request.body = ThrottledBody(body, self._take)  # type: ignore[assignment]
        return super().send(request, *args, **{**kwargs, "verify": self._ca})
