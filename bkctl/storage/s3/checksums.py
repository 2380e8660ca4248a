"""Choose the checksum headers for uploads according to what the service accepts.

x-amz-checksum-crc32c   sent with every request until the service rejects it
Content-MD5             sent after that, and when a bucket with Object Lock requires it
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from botocore.exceptions import ClientError

from bkctl.storage.s3.checks import encoded_crc32c, encoded_md5
from bkctl.storage.s3.failures import http_status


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
