"""Writes one SST file, encrypted and hashed on the way; `table` says what a file looks like.

Where a core is free for it, that goes on in a thread of its own while the next records are laid
out: hashing may take as long as all else where a processor has no instructions for it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.process import heartbeat
from bkctl.process.files.access import FILE_MODE
from bkctl.process.shortage import advice_on, reason_of
from bkctl.process.threads import Threads
from bkctl.sst.write.table_builder import Piece, TableBuilder

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_ROCKSDB_NAMES = {"zstd": "ZSTD", "lz4": "LZ4", "snappy": "Snappy", "none": "NoCompression"}
CODECS = tuple(_ROCKSDB_NAMES)
_MAX_LEVEL = {"zstd": 22, "lz4": 12}
# Less is written before another thread would have begun.
_LEAST_ASIDE = 64 << 10
_OPEN_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC


# One for all files of the process: it starts when it is first needed.
_aside = Threads(1, thread_name_prefix="output")


class Compression(Struct, frozen=True):
    """A codec and its level; `level` None is the fastest.

    Blocks that are compressed with the codec already stay as they are, unless there is a level, or
    `recompress`.
    """

    codec: str = "zstd"
    level: int | None = None
    recompress: bool = False

    def __post_init__(self) -> None:
        if self.codec not in CODECS:
            raise UsageError(f"compression {self.codec!r}: choose one of {', '.join(CODECS)}")
        limit = _MAX_LEVEL.get(self.codec)
        if self.level is None:
            return
        if limit is None:
            raise UsageError(f"compression {self.codec} has no levels; leave the level out")
        if not 1 <= self.level <= limit:
            raise UsageError(f"compression level {self.level}: {self.codec} takes 1 to {limit}")

    @property
    def reused_codec(self) -> str:
        """What blocks are compressed with that stay as they are, by RocksDB's name, if any do."""
        return "" if self.recompress or self.level is not None else _ROCKSDB_NAMES[self.codec]


class FinishedSst(Struct, frozen=True):
    """A written file: its size in bytes, the SHA-256 of what is stored, its IV if encrypted."""

    path: Path
    size: int
    sha256: bytes
    cipher_iv: bytes = b""


class SstWriter:
    """Writes records in ascending key order to a new file at `path`."""

    def __init__(
        self,
        path: Path,
        compression: Compression,
        grown: Callable[[int], None] | None = None,
        cipher: Cipher | None = None,
        *,
        has_free_core: bool = True,
    ) -> None:
        """Create the file; `grown` is told of bytes written, and may hold the writer up.

        With a `cipher` no plain byte is written. Raises StorageError where the file cannot be made.
        """
        self.path = path
        self._grown, self._has_free_core = grown, has_free_core
        self._hash = hashlib.sha256()
        self._size = 0
        self._pending: Future[None] | None = None
        self._iv, self._encrypt = b"", None
        if cipher is not None:
            self._iv, context = cipher.begin_file()
            self._encrypt = context.update
        try:
            self._file = os.fdopen(os.open(path, _OPEN_NEW, FILE_MODE), "wb", buffering=0)
        except OSError as e:
            raise self._error(e) from None
        self._table = TableBuilder(compression.codec, compression.level, compression.reused_codec)

    @property
    def last_key(self) -> bytes:
        """The key of the last record; empty where there is none."""
        return self._table.last_key or b""

    @property
    def plain_bytes(self) -> int:
        """What the records add up to so far, as keys and values are stored."""
        return self._table.plain_bytes

    def write(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Append records; StorageError on failure, CorruptionError when keys do not ascend.

        Either may come later, with what is written then, or at the end.
        """
        self.write_columns(ByteStrings.of(keys), ByteStrings.of(values))

    def write_columns(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Append records as `write` does; blocks that `values` know of may be taken over."""
        try:
            pieces = self._table.add(keys, values)
        except CorruptionError as e:
            raise CorruptionError(f"{self.path.name}: {e}") from None
        self._append(pieces)

    def finish(
        self, noted: Mapping[str, bytes] = MappingProxyType({}), *, sync: bool = True
    ) -> FinishedSst:
        """Complete the file, with `noted` as properties; raises what `write` does.

        Without `sync` it is not on stable storage yet: for who has that done, or needs it not.
        """
        try:
            pieces = self._table.finish(noted)
        except CorruptionError as e:
            raise CorruptionError(f"{self.path.name}: {e}") from None
        self._append(pieces)
        self._wait()
        try:
            if sync:
                os.fsync(self._file.fileno())
            self._file.close()
        except OSError as e:
            raise self._error(e) from None
        return FinishedSst(self.path, self._size, self._hash.digest(), self._iv)

    def abandon(self) -> None:
        """Give the file up and remove it."""
        # What came of the last piece does not matter any more.
        with contextlib.suppress(StorageError, MemoryError):
            self._wait()
        self._file.close()
        self.path.unlink(missing_ok=True)

    def _append(self, pieces: list[Piece]) -> None:
        if not pieces:
            return
        self._wait()
        if not self._has_free_core or sum(map(len, pieces)) < _LEAST_ASIDE:
            self._put(pieces)
        else:
            self._pending = _aside.submit(self._put, pieces)

    def _wait(self) -> None:
        """Wait for what is being written; raises what came of it."""
        pending, self._pending = self._pending, None
        if pending is not None:
            heartbeat.result_of(pending)

    def _put(self, pieces: list[Piece]) -> None:
        if self._encrypt is not None:
            pieces = [self._encrypt(b"".join(pieces))]
        for content in pieces:
            rest = memoryview(content)
            try:
                while rest:
                    rest = rest[self._file.write(rest) :]
            except OSError as e:
                raise self._error(e) from None
            self._hash.update(content)
            self._size += len(content)
            if self._grown is not None:
                self._grown(len(content))

    def _error(self, error: OSError) -> StorageError:
        return StorageError(f"{self.path}: {reason_of(error)}{advice_on(error)}")
