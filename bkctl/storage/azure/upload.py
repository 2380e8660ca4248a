"""Upload a file to Azure Blob Storage in blocks.

    Put Block        blocks 0, 1, …, each with an id and its MD5; a block may be sent again
    Put Block List   creates the object atomically from the block IDs; may also be sent again

A blob has at most 50,000 blocks. Uncommitted blocks are invisible, and the service discards them
after a week or when the blob is overwritten.

Source: Azure Storage REST API, "Put Block" and "Put Block List".
"""

from __future__ import annotations

import uuid
from contextlib import AbstractContextManager
from typing import Any, BinaryIO, Protocol

from azure.core.exceptions import HttpResponseError
from azure.storage.blob import BlobBlock, BlobClient

from bkctl.codec.crc32c import crc32c
from bkctl.storage.base import failure
from bkctl.storage.cloud.backend import UploadLostError
from bkctl.storage.cloud.file_part import FilePart

_WHAT = "cannot be uploaded"


class AzureUploadTarget(Protocol):
    """The operations that a chunked upload (BlockUpload) needs from the Azure storage."""

    @property
    def url(self) -> str:
        """The storage URL, for error messages."""

    def reporting(self, name: str, what: str) -> AbstractContextManager[None]:
        """Convert Azure client exceptions that are raised in a `with` block into StorageError.

        The error message includes the object's `name` and the phrase `what`, such as "cannot be
        written".
        """

    encryption_options: dict[str, Any]
    """The encryption key or scope, for every request that uploads content."""

    def put_options(self, crc: int) -> dict[str, Any]:
        """Return the Azure request options for uploading an object whose CRC-32C is `crc`."""


class BlockUpload:
    """An Azure block blob upload in progress."""

    def __init__(self, owner: AzureUploadTarget, blob: BlobClient, name: str) -> None:
        self._owner, self._blob, self._name = owner, blob, name
        # Block IDs are scoped to the blob name, so concurrent uploads need distinct IDs.
        self._id = uuid.uuid4().hex
        self._blocks: list[str] = []
        self.offset = self._crc = 0

    def resume(self, file: BinaryIO) -> None:
        """Prepare to continue an interrupted upload, which needs no work on Azure.

        A block whose response was lost is simply sent again.
        """

    def send(self, part: FilePart) -> None:
        """Upload the next chunk of the file as an uncommitted block of the blob."""
        data = part.data()
        block = f"{self._id}-{len(self._blocks):05}"
        with self._owner.reporting(self._name, _WHAT):
            self._blob.stage_block(
                block, data, len(data), validate_content=True, **self._owner.encryption_options
            )
        self._blocks.append(block)
        self._crc = crc32c(data, self._crc)
        self.offset += len(data)

    def complete(self) -> None:
        """Finish the upload by asking Azure to assemble the uploaded blocks into one blob."""
        blocks = [BlobBlock(block) for block in self._blocks]
        with self._owner.reporting(self._name, _WHAT):
            try:
                self._blob.commit_block_list(blocks, **self._owner.put_options(self._crc))
            except HttpResponseError as e:
                if getattr(e, "error_code", None) != "InvalidBlockList":
                    raise
                what = f"{_WHAT} (the service lost part of the upload)"
                check = (
                    "if this happens again, make sure that no other client writes to this location"
                )
                line = failure(self._owner.url, self._name, what, check)
                raise UploadLostError(str(line)) from e

    def abort(self) -> None:
        """Cancel the upload without a request: Azure discards uncommitted blocks by itself."""
