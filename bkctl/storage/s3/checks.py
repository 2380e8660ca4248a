"""Verify S3 checksums: the CRC-32C if available, otherwise the MD5 in the ETag.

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
from collections.abc import Mapping
from typing import Any

from bkctl.codec.crc32c import crc32c
from bkctl.storage.cloud.backend import ObjectMetadata, decode_crc32c, encode_crc32c

CRC32C_METADATA = "bkctl-crc32c"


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
