"""Define chunked file uploads that can resume after a failed call."""

from __future__ import annotations

import os
from typing import BinaryIO, Protocol

from msgspec import Struct

from bkctl.process.files.reads import retried
from bkctl.storage.base import TransientError
from bkctl.storage.cloud.file_part import FilePart


class Identity(Struct, frozen=True):
    """The attributes of a local file that show whether it has changed since an upload started."""

    device: int
    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, file: BinaryIO) -> Identity:
        """Record an open file's device, inode, size and modification time, to detect changes."""
        status = retried(os.fstat, file.fileno())
        return cls(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


class Upload(Protocol):
    """The interface to a chunked upload of one local file to a cloud service.

    An interrupted upload can be resumed after the bytes that the service has already stored.
    """

    offset: int
    """The number of bytes that the service has stored, and so where the next chunk starts."""

    def resume(self, file: BinaryIO) -> None:
        """Prepare to continue an interrupted upload of `file`.

        Afterwards, `self.offset` is the position of the first byte that must still be sent.
        """

    def send(self, part: FilePart) -> None:
        """Upload the next chunk, or as much of it as the service accepts, and advance `offset`."""

    def complete(self) -> None:
        """Assemble the object from its chunks, and verify it against the local file."""

    def abort(self) -> None:
        """Cancel the upload, so that the service discards its chunks."""


class UploadLostError(TransientError):
    """The service lost or corrupted an upload, which must restart from the beginning."""


class UnfinishedUpload(Struct):
    """An interrupted file upload that is remembered so that a retry can resume it.

    `furthest` is the largest file offset that any attempt has reached.
    """

    identity: Identity
    upload: Upload | None = None
    furthest: int = -1
