"""Upload a file to Google Cloud Storage in chunks, in a resumable session.

    PUT <session>  Content-Range: bytes 0-8388607/20971520    308  Range: bytes=0-8388607
    PUT <session>  Content-Range: bytes */20971520            308  Range: bytes=0-N   (how far?)
    PUT <session>  Content-Range: bytes 16777216-…/20971520   200  the object's metadata

`Range` reports the bytes that are stored, which may be fewer than were sent. Every chunk except the
last is a multiple of 256 KiB. The session URL grants access by itself, so it is never shown.

Source: Google Cloud Storage documentation, "Perform resumable uploads".
"""

from __future__ import annotations

import http.client
import re
from dataclasses import dataclass
from typing import Any, BinaryIO, Protocol

import requests
import urllib3
from google.auth.exceptions import GoogleAuthError, TransportError

from bkctl.codec.crc32c import crc32c
from bkctl.errors import StorageError
from bkctl.process.files.reads import retried_pread
from bkctl.process.shortage import os_error_reason
from bkctl.storage.base import TransientError, failure
from bkctl.storage.cloud.backend import (
    ObjectMetadata,
    UploadLostError,
    decode_crc32c,
    encode_crc32c,
)
from bkctl.storage.cloud.failures import status_failure
from bkctl.storage.cloud.file_part import FileBody, FilePart

CHUNK_MULTIPLE = 256 << 10

_WHAT = "cannot be uploaded"
_LOST = frozenset({404, 410})
_READ_SIZE = 1 << 20


@dataclass(frozen=True, slots=True, repr=False)
class Session:
    """The URL, HTTP session and timeouts of a resumable upload."""

    url: str
    http: requests.Session
    timeout: tuple[float, float]


class GcsUploadTarget(Protocol):
    """The operations that a resumable upload (SessionUpload) needs from the GCS storage."""

    @property
    def url(self) -> str:
        """The storage URL, for error messages."""

    def answer_failure(
        self, name: str, what: str, status: int, message: str, retry_after: str | None = None
    ) -> StorageError:
        """Build the StorageError for a request that GCS answered with an HTTP error status."""

    def network_failure(self, name: str, what: str, error: BaseException) -> StorageError:
        """Build the error for a request that received no complete response."""

    def accept_if_ours(self, name: str, size: int, crc: int) -> None:
        """Treat a rejected upload as successful if the object `name` already has the right content.

        This happens when an earlier attempt succeeded but its response was lost. Raises
        StorageError unless the stored object has the given `size` and the CRC-32C `crc`.
        """

    def check_stored(self, name: str, stored: ObjectMetadata, size: int, crc: int) -> None:
        """Verify that an uploaded GCS object has the expected size and CRC-32C.

        If it does not, the object is deleted and TransientError is raised.
        """


class SessionUpload:
    """A resumable upload of one file to GCS.

    It keeps the CRC-32C of the bytes uploaded so far, in order to verify the finished object.
    """

    def __init__(self, owner: GcsUploadTarget, session: Session, name: str, size: int) -> None:
        self._owner, self._session, self._name, self._size = owner, session, name, size
        self.offset = self._crc = 0
        self._stored: ObjectMetadata | None = None
        self._is_ours = False

    def send(self, part: FilePart) -> None:
        """Upload one chunk; the last chunk completes the object."""
        end = self.offset + len(part)
        headers = {"Content-Range": f"bytes {self.offset}-{end - 1}/{self._size}"}
        crc = part.crc32c(self._crc)
        if end == self._size:
            # This lets the service reject a corrupt upload before it becomes visible.
            headers["X-Goog-Hash"] = "crc32c=" + encode_crc32c(crc)
        response = self._request("PUT", FileBody(part), headers)
        if response.status_code == http.client.PRECONDITION_FAILED and end == self._size:
            self._owner.accept_if_ours(self._name, self._size, crc)
            self._is_ours = True
            self.offset, self._crc = end, crc
            return
        reached = self._reached(response)
        if not self.offset <= reached <= end:
            raise self._lost(
                f"{_WHAT} (the service reports {reached} bytes stored after {end} were sent)"
            )
        if reached == self.offset:
            what = f"{_WHAT} (the service stored no bytes of a chunk)"
            raise status_failure(self._owner.url, self._name, what, 503)
        self._crc = crc if reached == end else part.crc32c(self._crc, reached - self.offset)
        self.offset = reached

    def resume(self, file: BinaryIO) -> None:
        """Prepare to continue an interrupted upload, by asking GCS how many bytes it has stored.

        The running CRC-32C of the uploaded bytes is updated to cover exactly those bytes of `file`.
        """
        if self.offset == self._size:
            return
        response = self._request("PUT", b"", {"Content-Range": f"bytes */{self._size}"})
        reached = self._reached(response)
        if not self.offset <= reached <= self._size:
            raise self._lost(f"{_WHAT} (the service lost part of the upload)")
        while self.offset < reached:
            length = min(_READ_SIZE, reached - self.offset)
            try:
                data = retried_pread(file.fileno(), length, self.offset)
            except OSError as e:
                what = f"{_WHAT} ({file.name} cannot be read: {os_error_reason(e)})"
                check = "check the temporary directory"
                raise failure(self._owner.url, self._name, what, check) from e
            if not data:
                raise self._lost(f"{_WHAT} ({file.name} became shorter)")
            self._crc = crc32c(data, self._crc)
            self.offset += len(data)

    def complete(self) -> None:
        """Verify the stored object's size and checksum against the local file."""
        if self._is_ours:
            return
        if self._stored is None:
            raise self._lost(f"{_WHAT} (the service did not complete the upload)")
        try:
            self._owner.check_stored(self._name, self._stored, self._size, self._crc)
        except TransientError as e:
            raise UploadLostError(str(e)) from e

    def abort(self) -> None:
        """Cancel the upload, so that GCS discards the bytes that it has received."""
        if self._stored is None:
            self._request("DELETE", b"", {})

    def _request(
        self, method: str, data: bytes | FileBody, headers: dict[str, str]
    ) -> requests.Response:
        session = self._session
        try:
            return session.http.request(
                method,
                session.url,
                data=data,
                headers=headers,
                timeout=session.timeout,
                allow_redirects=False,
            )
        except GoogleAuthError as e:
            if isinstance(e, TransportError) or getattr(e, "retryable", False):
                raise self._owner.network_failure(self._name, _WHAT, e) from e
            check = "check the credentials, and that they are neither expired nor revoked"
            what = f"{_WHAT} (no access token)"
            raise failure(self._owner.url, self._name, what, check) from e
        except (
            requests.RequestException,
            urllib3.exceptions.HTTPError,
            http.client.HTTPException,
            OSError,
        ) as e:
            raise self._owner.network_failure(self._name, _WHAT, e) from e

    def _reached(self, response: requests.Response) -> int:
        """Return how many bytes of the upload GCS has stored, according to its response.

        If the response completes the upload, the new object's metadata is saved for verification.
        """
        status = response.status_code
        if status in (http.client.OK, http.client.CREATED):
            self._stored = self._read_metadata(response)
            return self._size
        if status == http.client.PERMANENT_REDIRECT:
            found = re.fullmatch(r"bytes=0-([0-9]+)", response.headers.get("Range", ""))
            return int(found[1]) + 1 if found else 0
        retry_after = response.headers.get("Retry-After")
        error = self._owner.answer_failure(
            self._name, _WHAT, status, error_text(response), retry_after
        )
        if status in _LOST or (status == 400 and isinstance(error, TransientError)):
            raise UploadLostError(str(error)) from None
        raise error

    def _read_metadata(self, response: requests.Response) -> ObjectMetadata:
        try:
            body: dict[str, Any] = response.json()
            return ObjectMetadata(
                size=int(body["size"]),
                modified=0.0,  # of no interest here
                version=str(int(body["generation"])),
                crc32c=decode_crc32c(body["crc32c"]),
            )
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as e:
            raise self._lost(f"{_WHAT} (the response is malformed)") from e

    def _lost(self, what: str) -> UploadLostError:
        line = failure(
            self._owner.url, self._name, what, "if this happens again, check the network"
        )
        return UploadLostError(str(line))


def error_text(response: Any) -> str:
    """Return the error text that GCS sent in a response, or "" if there is none.

    The text of the client's exception is not used, because it contains the request's URL.
    """
    try:
        body = response.json()["error"]
        return str(body["message"] if isinstance(body, dict) else body)
    except ValueError:
        # A download is refused in plain text. A proxy's HTML page may quote the URL.
        is_download = "alt=media" in (response.url or "")
        return str(response.text) if is_download and "<" not in response.text else ""
    except (AttributeError, KeyError, TypeError, RecursionError):
        return ""
