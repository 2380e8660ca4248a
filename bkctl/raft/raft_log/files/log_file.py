"""Parses the name and header of a Raft Engine file, and reads its bytes.

    NNNNNNNNNNNNNNNN.raftlog    append queue: all writes, in order; 16 digits, starting at 1
    NNNNNNNNNNNNNNNN.rewrite    rewrite queue: data from old append files that is still needed

    | RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5 | version (8, BE): 1 or 2 |
    | alignment (8, BE), in version 2 only; 0 for none |
    | log batch | log batch | … | zeros, or stale data of a recycled file |     (`batch`)

With an alignment, zeros may pad to its next multiple between batches. Space is preallocated, and
released when the next file is started. An append file that is no longer needed keeps its name until
it is recycled: renamed to become the newest file and overwritten from the start. Recycling requires
version 2. Source: raft-engine's src/file_pipe_log/{format,log_file,pipe}.rs.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from enum import IntEnum
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import retried_pread
from bkctl.process.host.host_errors import read_failure
from bkctl.raft.raft_log.unsupported import MAX_PLAUSIBLE, UnsupportedLogError
from bkctl.sst.format.file_reader import Pread

MAGIC = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5"
_NUMBER_SIZE = 8
_VERSIONS = {1: len(MAGIC) + _NUMBER_SIZE, 2: len(MAGIC) + 2 * _NUMBER_SIZE}
MAX_HEADER_SIZE = _VERSIONS[2]
_EXPERIMENTAL_VERSION = b"v1.0.0"
EXPERIMENTAL = (
    "the experimental Raft Engine format of TiKV 5.3 and earlier is not supported (bkctl supports "
    "the formats of TiKV 5.4 and later)"
)
_SIGNATURE_MASK = 0xFFFFFFFF
_NAME = re.compile(r"(\d{16})\.(raftlog|rewrite)")


class Queue(IntEnum):
    """Raft Engine's two file sequences; the rewrite queue is replayed before the append queue."""

    REWRITE = 0
    APPEND = 1


class FileId(Struct, frozen=True, order=True):
    """The identity of a Raft Engine file: its queue and its sequence number."""

    queue: Queue
    number: int


class FileFormat(Struct, frozen=True):
    """The format of a Raft Engine file, as declared in its header.

    `start` is the byte offset of the first log batch.
    """

    version: int
    alignment: int
    start: int

    def signature(self, number: int) -> int:
        """Return the signature of the Raft Engine file with this sequence number.

        Raft Engine XORs the signature into item checksums, to invalidate stale data in recycled
        files.
        """
        return number & _SIGNATURE_MASK if self.version > 1 else 0


class LogFileReader(Protocol):
    """A reader of one Raft Engine file, which keeps working if TiKV removes or renames the file."""

    def read_at(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end of the file; may raise OSError."""

    def fileno(self) -> int:
        """Return the file descriptor."""

    def close(self) -> None:
        """Close the file; may be called twice."""


OpenFile = Callable[[Path], LogFileReader]


class PlainFile:
    """A reader of one unencrypted Raft Engine file."""

    def __init__(self, path: Path, pread: Pread = retried_pread) -> None:
        """Open the file to read it with `pread`; may raise OSError."""
        self._pread = pread
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read_at(self, offset: int, size: int) -> bytes:
        data = self._pread(self._descriptor, size, offset)
        if len(data) in (0, size):
            return data
        parts = [data]
        got = len(data)
        while got < size and (data := self._pread(self._descriptor, size - got, offset + got)):
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        if self._descriptor >= 0:
            close_descriptor(self._descriptor)
            self._descriptor = -1


class LogFile(Struct, frozen=True):
    """An open Raft Engine file.

    `size` is the file's size when it was opened. Bytes that a running store appends later are not
    read.
    """

    id: FileId
    path: Path
    reader: LogFileReader
    size: int

    def read_at(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end; raise SourceError on failure."""
        try:
            return self.reader.read_at(offset, max(0, min(size, self.size - offset)))
        except OSError as e:
            raise read_failure(f"{self.path}: the Raft log file", e) from None


def parse_name(name: str) -> FileId | None:
    """Return the queue and number in a file name, or None if it is not a Raft Engine file."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    return FileId(Queue.APPEND if match[2] == "raftlog" else Queue.REWRITE, int(match[1]))


def read_format(data: bytes) -> FileFormat:
    """Parse the header of a Raft Engine file from the file's first MAX_HEADER_SIZE bytes.

    Raise CorruptionError if the header is invalid, and UnsupportedLogError for another format.
    """
    if not data.startswith(MAGIC):
        raise CorruptionError("the file does not start with a Raft Engine header")
    version = int.from_bytes(data[len(MAGIC) : len(MAGIC) + _NUMBER_SIZE], "big")
    if data.startswith(_EXPERIMENTAL_VERSION, len(MAGIC)):
        raise UnsupportedLogError(EXPERIMENTAL)
    if max(_VERSIONS) < version <= MAX_PLAUSIBLE:
        raise UnsupportedLogError(
            f"Raft Engine file format version {version} is not supported (bkctl supports 1 and 2; "
            "if no newer TiKV wrote the file, its header is damaged)"
        )
    start = _VERSIONS.get(version)
    if start is None:
        raise CorruptionError(
            f"the Raft Engine file header has version {version}; bkctl supports versions 1 and 2"
        )
    if len(data) < start:
        raise CorruptionError("the Raft Engine file header is truncated")
    alignment = int.from_bytes(data[_VERSIONS[1] : start], "big")
    if alignment & (alignment - 1):
        raise CorruptionError(
            f"the Raft Engine file header has alignment {alignment}, which is not a power of two"
        )
    return FileFormat(version, alignment, start)


def is_unfinished_header(data: bytes) -> bool:
    """Return whether a crash interrupted the write of a Raft Engine file's header.

    `data` are the file's first bytes. Such a header is a valid prefix followed by zeros.
    """
    written = data.rstrip(b"\0")
    finished = (MAGIC + version.to_bytes(_NUMBER_SIZE, "big") for version in _VERSIONS)
    return any(header.startswith(written) for header in finished)
