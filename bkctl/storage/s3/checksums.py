"""The checksums that bodies are sent with, as far as a service takes them.

x-amz-checksum-crc32c   with all, until one is refused
Content-MD5             then, and where a bucket that locks its objects wants it
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from botocore.exceptions import ClientError

from bkctl.storage.s3.checks import encoded_crc32c, encoded_md5
from bkctl.storage.s3.failures import status_of


class SentChecksums:
    """Learns from refusals what a service takes."""

    def __init__(self) -> None:
        self.are_crc32c, self._are_md5 = True, False

    @property
    def _state(self) -> tuple[bool, bool]:
        return self.are_crc32c, self._are_md5

    def send(self, data: bytes, send: Callable[..., Any], **arguments: Any) -> Mapping[str, Any]:
        """Send a body by a call of the client, and give the answer; raises what the client does."""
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
            # Another thread may have learnt the same meanwhile.
            if not self.learns_from(e) and self._state == sent_as:
                raise
        return self.send(data, send, **arguments)

    def learns_from(self, error: ClientError) -> bool:
        """Whether a refusal tells of other checksums that are to be sent from now on."""
        said = " ".join(map(str, error.response.get("Error", {}).values())).lower()
        if "content-md5" in said and not self._are_md5 and self.are_crc32c:
            self._are_md5 = True
            return True
        if "checksum" in said and "mismatch" not in said and status_of(error) in (400, 501):
            was_sent, self.are_crc32c = self.are_crc32c, False
            return was_sent
        return False
