"""Write one SST file, encrypting and hashing it on the fly; `table_builder` builds its bytes.

If a core is free, output runs in a background thread while the next records are encoded: on a CPU
without SHA instructions, hashing can take as long as all other work.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.codec.encryption.chunk_tags import TagWriter
from bkctl.codec.strings import ByteStrings
from bkctl.errors import BkctlError, CorruptionError, StorageError, UsageError
from bkctl.process import heartbeat
from bkctl.process.files.access import FILE_MODE
from bkctl.process.files.page_cache import drop_synced
from bkctl.process.folders import write_failure
from bkctl.process.threads import Threads
from bkctl.sst.write.table_builder import Piece, TableBuilder

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_ROCKSDB_NAMES = {"zstd": "ZSTD", "lz4": "LZ4", "snappy": "Snappy", "none": "NoCompression"}
CODECS = tuple(_ROCKSDB_NAMES)
_MAX_LEVEL = {"zstd": 22, "lz4": 12}
# Writing less than this is faster than handing it to the background thread.
_MIN_BACKGROUND_BYTES = 64 << 10
_TAGS_PROPERTY = "bkctl.chunk.tags"
_OPEN_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC


# One output thread, started on first use, serves all files of the process.
_output_thread = Threads(1, thread_name_prefix="output")
DEFAULT_SST_MAX_SIZE = 144 << 20


class Compression(Struct, frozen=True):
    """The compression settings for writing SST files.

    - `codec`: the name of the compression algorithm.
    - `level`: the compression level, or None for the fastest.
    - `recompress`: whether to recompress source blocks that already use the codec. Such blocks
      are copied unchanged unless this or `level` is set.
    """

    codec: str = "zstd"
    level: int | None = None
    recompress: bool = False

    def __post_init__(self) -> None:
        if self.codec not in CODECS:
            raise UsageError(
                f"unknown compression {self.codec!r}: choose one of {', '.join(CODECS)}"
            )
        limit = _MAX_LEVEL.get(self.codec)
        if self.level is None:
            return
        if limit is None:
            raise UsageError(f"compression {self.codec} has no levels; omit the compression level")
        if not 1 <= self.level <= limit:
            raise UsageError(
                f"invalid compression level {self.level}: {self.codec} takes 1 to {limit}"
            )

    @property
    def reused_codec(self) -> str:
        """The codec, by RocksDB's name, that a source SST block must have to be copied unchanged.

        Blocks of another codec are then only recompressed. It is "" if these settings require the
        records of every block to be encoded again.
        """
        return "" if self.recompress or self.level is not None else _ROCKSDB_NAMES[self.codec]


class SstFormat(Struct, frozen=True):
    """The compression of a backup's SST files, and the uncompressed bytes at which a file ends."""

    compression: Compression = field(default_factory=Compression)
    max_size: int = DEFAULT_SST_MAX_SIZE

    def settings(self) -> dict[str, object]:
        """Return the settings as an incomplete backup records them, for `--resume` to compare."""
        return {
            "compression": self.compression.codec,
            "compression_level": self.compression.level,
            "sst_max_size": self.max_size,
        }


class FinishedSst(Struct, frozen=True):
    """A completely written SST file.

    - `path`, `size`: the file and its size in bytes.
    - `sha256`: the hash of the bytes as stored, after any encryption.
    - `cipher_iv`: the initialization vector (IV) if the file is encrypted, otherwise empty.
    - `chunk_tags`: what authenticates its parts (`bkctl.codec.encryption.chunk_tags`), if that
      was asked for.
    """

    path: Path
    size: int
    sha256: bytes
    cipher_iv: bytes = b""
    chunk_tags: bytes = b""


class SstWriter:
    """Writes records in ascending key order to a new file at `path`.

    `noted` has table properties for `finish` to add.
    """

    def __init__(
        self,
        path: Path,
        compression: Compression,
        grown: Callable[[int], None] | None = None,
        cipher: Cipher | None = None,
        *,
        has_free_core: bool = True,
        is_tagged: bool = False,
    ) -> None:
        """Create the SST file at `path`; raise StorageError on failure.

        - `compression`: the codec and level for the data blocks.
        - `grown`: called with the size of each write; may block to limit the write rate.
        - `cipher`: if given, encrypts the data before it is written.
        - `has_free_core`: whether to hash and write the data in a background thread.
        - `is_tagged`: whether to authenticate the encrypted file, as a repository's files must be.
        """
        self.path = path
        self.noted: dict[str, bytes] = {}
        self._grown, self._has_free_core = grown, has_free_core
        self._hash = hashlib.sha256()
        self._size = 0
        self._pending: Future[None] | None = None
        self._iv, self._encrypt = b"", None
        self._tags: TagWriter | None = None
        if cipher is not None:
            self._iv, context = cipher.begin_file()
            self._encrypt = context.update
            if is_tagged:
                self._tags = TagWriter(cipher, self._iv)
        try:
            self._file = os.fdopen(os.open(path, _OPEN_NEW, FILE_MODE), "wb", buffering=0)
        except OSError as e:
            raise self._error(e) from None
        self._table = TableBuilder(compression.codec, compression.level, compression.reused_codec)

    @property
    def last_key(self) -> bytes:
        """The key of the last record written, or b"" if there is none."""
        return self._table.last_key or b""

    @property
    def plain_bytes(self) -> int:
        """The uncompressed size of all keys and values written so far."""
        return self._table.plain_bytes

    def write(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Append records; raise StorageError on I/O errors, CorruptionError if keys do not ascend.

        Because of buffering, either error may be raised by a later call or by `finish`.
        """
        self.write_columns(ByteStrings.of(keys), ByteStrings.of(values))

    def write_columns(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Append a batch of records to the SST file.

        Compressed source blocks that are attached to `values` are copied unchanged where possible.
        Raise StorageError on I/O errors, and CorruptionError if the keys do not ascend.
        """
        try:
            pieces = self._table.add(keys, values)
        except CorruptionError as key_order_error:
            raise CorruptionError(f"{self.path.name}: {key_order_error}") from None
        self._append(pieces)

    def finish(self, *, sync: bool = True) -> FinishedSst:
        """Complete and close the SST file.

        Without `sync`, the file is not flushed to stable storage. Raise StorageError on I/O errors,
        and CorruptionError if the buffered keys do not ascend.
        """
        self._wait()
        noted = self.noted
        tags = self._tags.take_first() if self._tags else b""
        try:
            pieces = self._table.finish({**noted, _TAGS_PROPERTY: tags} if tags else noted)
        except CorruptionError as key_order_error:
            raise CorruptionError(f"{self.path.name}: {key_order_error}") from None
        tags_at = self._size + b"".join(pieces).rindex(tags) if tags else 0
        self._append(pieces)
        self._wait()
        try:
            if sync:
                os.fsync(self._file.fileno())
                drop_synced(self._file.fileno())
            self._file.close()
        except OSError as e:
            raise self._error(e) from None
        chunk_tags = self._tags.finish(tags_at) if self._tags else b""
        return FinishedSst(self.path, self._size, self._hash.digest(), self._iv, chunk_tags)

    def abandon(self) -> None:
        """Stop writing and delete the file."""
        # The result of the last background write no longer matters.
        with contextlib.suppress(StorageError, MemoryError):
            self._wait()
        self._file.close()
        self.path.unlink(missing_ok=True)

    def _append(self, pieces: list[Piece]) -> None:
        if not pieces:
            return
        self._wait()
        if not self._has_free_core or sum(map(len, pieces)) < _MIN_BACKGROUND_BYTES:
            self._put(pieces)
        else:
            self._pending = _output_thread.submit(self._put, pieces)

    def _wait(self) -> None:
        """Wait for the background write, and raise its exception if it failed."""
        pending, self._pending = self._pending, None
        if pending is not None:
            heartbeat.result_of(pending)

    def _put(self, pieces: list[Piece]) -> None:
        if self._encrypt is not None:
            pieces = [stored := self._encrypt(b"".join(pieces))]
            if self._tags is not None:
                self._tags.add(stored)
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

    def _error(self, error: OSError) -> BkctlError:
        return write_failure(Path(self.path), "cannot write the SST file", error)
