"""Upload a file to S3 as a multipart upload.

    create_multipart_upload     returns an upload ID
    upload_part 1, 2, …         returns an ETag and a checksum; a part may be sent again
    complete_multipart_upload   creates the object atomically from the parts' ETags and checksums

Every part except the last has at least 5 MiB, and there are at most 10,000 parts. Source: Amazon S3
user guide, "Uploading and copying objects using multipart upload".
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, Protocol

from botocore.exceptions import ClientError
from msgspec import Struct

from bkctl.storage.base import failure
from bkctl.storage.cloud.backend import ObjectMetadata, UploadLostError
from bkctl.storage.cloud.failures import damaged
from bkctl.storage.cloud.file_part import FilePart
from bkctl.storage.s3.checksums import SentChecksums, encoded_crc32c, upload_matches_checksum

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

MIN_PART_SIZE = 5 << 20

_WHAT = "cannot be uploaded"


class S3UploadTarget(Protocol):
    """The operations that a MultipartUpload needs from the S3 storage."""

    @property
    def url(self) -> str:
        """The storage URL, for error messages."""

    @property
    def client(self) -> S3Client:
        """The current S3 client."""

    sums: SentChecksums
    """The checksum headers to send with request bodies."""

    def head(self, name: str) -> ObjectMetadata | None:
        """Return an object's metadata, or None if it does not exist."""

    def write_or_create(self, send: Callable[..., Any]) -> Any:
        """Send a write, with `If-None-Match` if the credentials may only create objects."""

    def reporting(self, name: str, what: str) -> AbstractContextManager[None]:
        """Convert S3 client exceptions that are raised in a `with` block into StorageError.

        The error message includes the object's `name` and the phrase `what`, such as "cannot be
        written".
        """


class UploadPart(Struct, frozen=True):
    """One uploaded chunk of an S3 multipart upload.

    Its ETag and checksum are needed to complete the upload.
    """

    etag: str
    crc32c: str


class MultipartUpload:
    """An S3 multipart upload in progress."""

    def __init__(
        self, owner: S3UploadTarget, bucket: str, key: str, upload_id: str, name: str
    ) -> None:
        self._owner, self._name = owner, name
        self._place: dict[str, Any] = {"Bucket": bucket, "Key": key, "UploadId": upload_id}
        self._parts: list[UploadPart] = []
        self.offset = 0

    def resume(self, file: BinaryIO) -> None:
        """Prepare to continue an interrupted upload, which needs no work on S3.

        A chunk whose response was lost is simply sent again.
        """

    def send(self, part: FilePart) -> None:
        """Upload the next chunk of the file as one part of the multipart upload."""
        data = part.data()
        crc = encoded_crc32c(data)
        with self._owner.reporting(self._name, _WHAT):
            try:
                number = len(self._parts) + 1
                answer = self._owner.sums.send(
                    data, self._owner.client.upload_part, **self._place, PartNumber=number
                )
            except ClientError as e:
                if _is_unknown(e):
                    raise self._lost(
                        "the service no longer knows the upload ID of this multipart upload"
                    ) from e
                raise
        if not upload_matches_checksum(data, crc, answer):
            raise damaged(
                self._owner.url,
                self._name,
                "a part was corrupted during upload (checksum mismatch)",
            )
        self._parts.append(UploadPart(answer["ETag"], crc))
        self.offset += len(data)

    def complete(self) -> None:
        """Complete the upload, or check whether an earlier attempt already completed it."""
        parts: list[Any] = [
            {"PartNumber": number, "ETag": part.etag}
            | ({"ChecksumCRC32C": part.crc32c} if self._owner.sums.are_crc32c else {})
            for number, part in enumerate(self._parts, 1)
        ]
        with self._owner.reporting(self._name, _WHAT):
            try:
                send = self._owner.client.complete_multipart_upload
                self._owner.write_or_create(
                    partial(send, **self._place, MultipartUpload={"Parts": parts})
                )
            except ClientError as e:
                if not _is_unknown(e):
                    raise
                if not self._is_completed():
                    raise self._lost(
                        "the service no longer knows the upload ID of this multipart upload"
                    ) from e
                return
        stored = self._owner.head(self._name)
        if stored is None or stored.size != self.offset:
            raise self._lost("the stored object's size differs from the local file's")

    def _is_completed(self) -> bool:
        stored = self._owner.head(self._name)
        if stored is None or stored.size != self.offset:
            return False
        etags = [part.etag.strip('"') for part in self._parts]
        if not all(re.fullmatch("[0-9a-f]{32}", etag) for etag in etags):
            return False
        digest = hashlib.md5(bytes.fromhex("".join(etags)), usedforsecurity=False).hexdigest()
        return stored.version.strip('"') == f"{digest}-{len(etags)}"

    def abort(self) -> None:
        """Abort the upload, so that the service discards its parts."""
        with self._owner.reporting(self._name, "its unfinished upload cannot be removed"):
            self._owner.client.abort_multipart_upload(**self._place)

    def _lost(self, why: str) -> UploadLostError:
        check = "if this happens again, check the network and the service"
        return UploadLostError(str(failure(self._owner.url, self._name, f"{_WHAT} ({why})", check)))


def _is_unknown(error: ClientError) -> bool:
    return error.response.get("Error", {}).get("Code") == "NoSuchUpload"
