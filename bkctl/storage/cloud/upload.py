"""The upload of a file in chunks, which outlives a failed call."""

from __future__ import annotations

import os
from typing import BinaryIO, Protocol

from msgspec import Struct

from bkctl.storage.base import TransientError
from bkctl.storage.cloud.file_part import FilePart


class Identity(Struct, frozen=True):
    """Tells whether a local file is still the one an upload began with."""

    device: int
    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, file: BinaryIO) -> Identity:
        """The identity of an open file."""
        status = os.fstat(file.fileno())
        return cls(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


class Upload(Protocol):
    """A file's upload under way; `offset` bytes of it are stored so far."""

    @property
    def offset(self) -> int:
        """Where the next chunk begins."""

    def resume(self, file: BinaryIO) -> None:
        """Find out, after a failure, where to go on; moves `offset` to there."""

    def send(self, part: FilePart) -> None:
        """Store the next chunk, or a beginning of it, and move `offset`."""

    def complete(self) -> None:
        """Make the object of all chunks, and check it against what was read."""

    def abort(self) -> None:
        """Let the service forget it."""


class UploadLostError(TransientError):
    """The service no longer knows, or damaged, an upload: it must begin anew."""


class UnfinishedUpload(Struct):
    """An upload between calls; `furthest` is the largest offset that was ever reached."""

    identity: Identity
    upload: Upload | None = None
    furthest: int = -1
