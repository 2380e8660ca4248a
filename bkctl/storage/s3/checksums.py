"""Choose the checksum headers that an S3 service accepts, and verify the checksums it returns.

Uploads have a CRC-32C until the service rejects it. They have Content-MD5 after that, and when a
bucket with Object Lock requires it. Verification uses a CRC-32C if available, or else the ETag.

    x-amz-checksum-crc32c   base64 of 4 bytes, big-endian; for parts and single-request objects
    x-amz-meta-bkctl-crc32c the same encoding, for the entire object; written by bkctl
    ETag                    hex MD5 in quotes; "<hex MD5 of the parts' MD5s>-<parts>" if multipart

With KMS or customer-key encryption, the ETag is not an MD5.

Source: Amazon S3 user guide, "Checking object integrity".
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable, Mapping
from typing import Any

from botocore.exceptions import ClientError

from bkctl.codec.crc32c import crc32c
from bkctl.storage.cloud.backend import ObjectMetadata, decode_crc32c, encode_crc32c
from bkctl.storage.s3.failures import http_status

CRC32C_METADATA = "bkctl-crc32c"


class SentChecksums:
    """A helper that adds checksum headers (CRC-32C, MD5) to S3 upload requests.

    It learns from error responses which of these headers the service accepts.
    """

    def __init__(self) -> None:
        self.are_crc32c, self._are_md5 = True, False

    @property
    def _state(self) -> tuple[bool, bool]:
        return self.are_crc32c, self._are_md5

    def send(self, data: bytes, send: Callable[..., Any], **arguments: Any) -> Mapping[str, Any]:
        """Upload `data` to S3 with checksum headers added, and return the response.

        `send` is the boto3 method to call, such as `put_object`. If the service demands a different
        kind of checksum, the upload is repeated with that kind. Any other error is raised
        unchanged.
        """
        sums: dict[str, Any] = {}
        sent_as = self._state
        if self.are_crc32c:
            sums["ChecksumCRC32C"] = encoded_crc32c(data)
        if self._are_md5 or not self.are_crc32c:
            sums["ContentMD5"] = encoded_md5(data)
        try:
            answer: Mapping[str, Any] = send(Body=data, **arguments, **sums)
            return answer
        except ClientError as e:
            # Another thread may already have made the same adjustment.
            if not self.learns_from(e) and self._state == sent_as:
                raise
        return self.send(data, send, **arguments)

    def learns_from(self, error: ClientError) -> bool:
        """Switch to other checksum headers if the S3 error shows that the service requires that.

        Returns whether the headers changed, in which case the request should be sent again.
        """
        error_text = " ".join(map(str, error.response.get("Error", {}).values())).lower()
        if "content-md5" in error_text and not self._are_md5 and self.are_crc32c:
            self._are_md5 = True
            return True
        if (
            "checksum" in error_text
            and "mismatch" not in error_text
            and http_status(error) in (400, 501)
        ):
            was_sent, self.are_crc32c = self.are_crc32c, False
            return was_sent
        return False


def encoded_crc32c(data: bytes) -> str:
    """Return the CRC-32C of `data` in S3's base64 encoding."""
    return encode_crc32c(crc32c(data))


def encoded_md5(data: bytes) -> str:
    """Return the MD5 of `data`, encoded for the Content-MD5 header."""
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def upload_matches_checksum(data: bytes, crc: str, answer: Mapping[str, Any]) -> bool:
    """Return whether the checksum in S3's response to an upload matches the uploaded `data`.

    A response without a checksum counts as a match.
    """
    echoed = answer.get("ChecksumCRC32C")
    if echoed is not None:
        return bool(echoed == crc)
    return _fits_md5(data, answer)


def download_matches_checksum(
    data: bytes, stored: ObjectMetadata, answer: Mapping[str, Any]
) -> bool:
    """Return whether the downloaded `data` matches the S3 object's checksum.

    An object without a checksum counts as a match.
    """
    if stored.crc32c is not None:
        return stored.crc32c == crc32c(data)
    return _fits_md5(data, answer)


def _fits_md5(data: bytes, answer: Mapping[str, Any]) -> bool:
    if not has_md5(answer):
        return True
    return hashlib.md5(data, usedforsecurity=False).hexdigest() == str(answer["ETag"]).strip('"')


def has_md5(answer: Mapping[str, Any]) -> bool:
    """Return whether a response's ETag is the MD5 of the object's content."""
    etag = str(answer.get("ETag", "")).strip('"')
    encryption = answer.get("ServerSideEncryption", "AES256")
    if encryption != "AES256" or "SSECustomerAlgorithm" in answer:
        return False
    return re.fullmatch(r"[0-9a-f]{32}", etag) is not None


def parse_get_response(found: Mapping[str, Any]) -> ObjectMetadata | None:
    """Return an object's metadata from a GetObject response, or None if the size is missing."""
    default_range = f"bytes -/{found.get('ContentLength', '')}"
    size = re.fullmatch(r"bytes [0-9-]+/([0-9]+)", str(found.get("ContentRange", default_range)))
    if size is None:
        return None
    modified = found["LastModified"].timestamp()
    return ObjectMetadata(int(size[1]), modified, found["ETag"], object_crc32c(found))


def object_crc32c(found: Mapping[str, Any]) -> int | None:
    """Return the CRC-32C of an entire S3 object, or None if it is not known.

    The value comes from the metadata that bkctl stored with the object, or from S3's own checksum.
    S3's checksum is ignored if it was combined from the parts of a multipart upload.
    """
    ours = str(found.get("Metadata", {}).get(CRC32C_METADATA, ""))
    if re.fullmatch(r"[A-Za-z0-9+/]{6}==", ours):
        return decode_crc32c(ours)
    encoded = str(found.get("ChecksumCRC32C", ""))
    covers_entire_object = "-" not in found["ETag"] or found.get("ChecksumType") == "FULL_OBJECT"
    if not encoded or not covers_entire_object or "-" in encoded:
        return None
    return decode_crc32c(encoded)
