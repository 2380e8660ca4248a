"""The upload of a file to Azure Blob Storage in blocks.

    Put Block        blocks 0, 1, …, each with an id and its MD5; a block may be sent again
    Put Block List   the object, in one step, of all blocks by id; may be sent again too

There are at most 50,000 blocks. Those that are never committed are seen by nobody, and the service
drops them after a week, or when the name gets other content.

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
    """What an upload needs of the storage it belongs to."""

    @property
    def url(self) -> str:
        """For errors."""

    def reporting(self, name: str, what: str) -> AbstractContextManager[None]:
        """Turn the client's exceptions into StorageError."""

    key_options: dict[str, Any]
    """What goes with every request that has content."""

    def put_options(self, crc: int) -> dict[str, Any]:
        """What goes with the request that makes an object of this CRC-32C."""


class BlockUpload:
    """One blob on its way to Azure, block by block."""

    def __init__(self, owner: AzureUploadTarget, blob: BlobClient, name: str) -> None:
        self._owner, self._blob, self._name = owner, blob, name
        # Blocks of one name share their ids, so two uploads must not meet in any.
        self._id = uuid.uuid4().hex
        self._blocks: list[str] = []
        self._offset = self._crc = 0

    @property
    def offset(self) -> int:
        """Bytes in the blocks that are stored."""
        return self._offset

    def resume(self, file: BinaryIO) -> None:
        """Nothing to ask: a block whose answer was lost is sent again."""

    def send(self, part: FilePart) -> None:
        """Send one block."""
        data = part.data()
        block = f"{self._id}-{len(self._blocks):05}"
        with self._owner.reporting(self._name, _WHAT):
            self._blob.stage_block(
                block, data, len(data), validate_content=True, **self._owner.key_options
            )
        self._blocks.append(block)
        self._crc = crc32c(data, self._crc)
        self._offset += len(data)

    def complete(self) -> None:
        """Make the object of the blocks."""
        blocks = [BlobBlock(block) for block in self._blocks]
        with self._owner.reporting(self._name, _WHAT):
            try:
                self._blob.commit_block_list(blocks, **self._owner.put_options(self._crc))
            except HttpResponseError as e:
                if getattr(e, "error_code", None) != "InvalidBlockList":
                    raise
                what = f"{_WHAT} (the service has forgotten a part of it)"
                check = "keep others from writing there if this comes again"
                line = failure(self._owner.url, self._name, what, check)
                raise UploadLostError(str(line)) from e

    def abort(self) -> None:
        """Nothing to do: the service drops what is not committed."""
