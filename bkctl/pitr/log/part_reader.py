"""Read the records of a br log backup's parts, and check them against the metadata.

    stored part   the records, compressed and then encrypted
    record        key length (4, LE) | key | value length (4, LE) | value
    key           memcomparable(raw key) | ~ts (8, BE)

A part can have hundreds of megabytes, so it is read in chunks, and is known to be intact only after
its last chunk.
"""

from __future__ import annotations

import contextlib
import hashlib
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import IO, cast

import zstandard

from bkctl.codec.encryption.cipher import Cipher
from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.pitr.log.keys import LogKeys
from bkctl.pitr.log.metadata import LogPart
from bkctl.pitr.log.spool import Section, Spool, joined
from bkctl.process.shortage import raise_if_out_of_memory
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.base import NotFoundError, RandomReader, map_concurrently

Records = list[tuple[bytes, bytes]]
"""Keys, encoded and with their timestamps, and their values."""

_ReadAt = Callable[[int, int], bytes]

_CHUNK = 1 << 20
_PREFETCH_BYTES, _PREFETCH_PARTS = 8 << 20, 4096
_UNCOMPRESSED, _ZSTD = 0, 3
_LEAST_KEY = 17
_LENGTH = struct.Struct("<I")


class DamagedLogError(DamagedBackupError):
    """The data file `path` of a log backup is missing or corrupt; `what` says how."""

    def __init__(self, message: str, path: str = "", what: str = "") -> None:
        super().__init__(message)
        self.path, self.what = path, what


class PartDecoder:
    """Decrypts, decompresses and verifies the parts of the log at `where`."""

    def __init__(self, where: str, keys: LogKeys) -> None:
        self._where, self._keys = where, keys
        self._zstd = zstandard.ZstdDecompressor()

    def decode(self, part: LogPart, stored: RandomReader) -> Iterator[Records]:
        """Yield the records in a part's `stored` bytes; raise CorruptionError or UsageError."""
        if not part.is_sst:
            return self._decode(part, stored.read_at)
        from bkctl.pitr.log.sst_records import sst_records

        return sst_records(part, stored)

    def _decode(self, part: LogPart, read_at: _ReadAt) -> Iterator[Records]:
        info, where = part.info, self._where
        if info.compression_type not in (_UNCOMPRESSED, _ZSTD):
            name = {1: "LZ4", 2: "Snappy"}.get(info.compression_type, info.compression_type)
            raise UsageError(
                f"{where}: {part.path} has the compression type {name}; bkctl supports zstd and "
                "no compression, so use br restore point"
            )
        cipher = self._keys.cipher(info.encryption, where)
        stored = _DecryptedStream(part, read_at, cipher)
        read: Callable[[int], bytes] = stored.read
        if info.compression_type == _ZSTD:
            source = cast("IO[bytes]", stored)
            read = self._zstd.stream_reader(source, _CHUNK, True, closefd=False).read
        try:
            yield from _checked_records(part, read)
        except (CorruptionError, zstandard.ZstdError) as e:
            raise_if_out_of_memory(e)
            if cipher is None or not info.encryption.checksum:
                raise CorruptionError(str(e)) from None
            _check_stored(part, read_at)
            if info.encryption.HasField("master_key_based"):
                raise CorruptionError(str(e)) from None
            raise UsageError(
                f"{where}: the key does not decrypt {part.path} (the file itself is intact); "
                "check --log.crypter.key or --log.crypter.key-file"
            ) from None


class PartReader(PartDecoder):
    """Reads the records of parts from the storage, or through a `spool` that keeps their bytes.

    Methods raise DamagedLogError, or UsageError for a missing or wrong encryption key.
    """

    def __init__(self, backup_dir: BackupDir, keys: LogKeys, spool: Spool | None = None) -> None:
        super().__init__(backup_dir.where, keys)
        self._backup_dir, self._spool = backup_dir, spool

    def read(self, parts: Iterable[LogPart]) -> Iterator[tuple[LogPart, Records]]:
        """Yield batches of log records, each with the data file section that it comes from.

        Checksums are verified last, so trust the records only after the iterator ends.
        """
        for batch in _batches(parts):
            with contextlib.ExitStack() as stack:
                for part, copy in zip(batch, self._copies(batch, stack), strict=True):
                    with self._naming(part), self._open(part, copy) as stored:
                        for records in self.decode(part, stored):
                            yield part, records

    def check_stored(self, part: LogPart) -> None:
        """Check the SHA-256 of an encrypted part's stored bytes, which needs no key."""
        with self._naming(part), self._open(part, None) as stored:
            _check_stored(part, stored.read_at)

    def _copies(
        self, parts: list[LogPart], stack: contextlib.ExitStack
    ) -> Iterator[Section | None]:
        """Download parts together. Yield the copy of each, or None if it is read from its file."""
        if self._spool is None:
            files = [list(each) for _, each in groupby(parts, lambda part: part.path)]
            fetched = map_concurrently(self._fetch, files) if files[1:] else map(self._fetch, files)
            yield from chain.from_iterable(fetched)
            return
        self._spool.fetch(lambda: (each.extent for each in parts if each.is_in_log_file))
        file = stack.enter_context(FileReader(self._spool.path))
        for part in parts:
            place = self._spool.find(*part.extent)
            yield None if place is None else Section(file, place, part.stored_size)

    def _fetch(self, parts: list[LogPart]) -> list[Section | None]:
        """Read those parts of one data file into memory that have at most `_CHUNK` bytes."""
        spans = {e.extent[1:] for e in parts if not e.is_sst and e.stored_size <= _CHUNK}
        if not (runs := joined(spans)):
            return [None] * len(parts)
        with self._naming(parts[0]), self._backup_dir.open_file(parts[0].path) as file:
            held = [HeldBytes(file.read_at(start, end - start)) for start, end in runs]

        def section(start: int, end: int) -> Section | None:
            at = bisect_right(runs, start, key=itemgetter(0)) - 1
            return (
                Section(held[at], start - runs[at][0], end - start)
                if (start, end) in spans
                else None
            )

        return [section(*each.extent[1:]) for each in parts]

    @contextlib.contextmanager
    def _open(self, part: LogPart, copy: Section | None) -> Iterator[RandomReader]:
        if copy is not None:
            yield copy
            return
        with self._backup_dir.open_file(part.path) as file:
            yield file if part.is_sst else Section(file, part.info.range_offset, part.stored_size)

    @contextlib.contextmanager
    def _naming(self, part: LogPart) -> Iterator[None]:
        try:
            yield
        except (NotFoundError, CorruptionError) as e:
            place = "" if part.is_sst else f" in the part at byte {part.info.range_offset}"
            what = f"is corrupt{place}: {e}"
            what = "is missing" if isinstance(e, NotFoundError) else what
            message = f"{self._backup_dir.where}: the log file {part.path} {what}"
            raise DamagedLogError(message, part.path, what) from None


class HeldBytes(RandomReader):
    """A reader of bytes that are in memory."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    @property
    def size(self) -> int:
        return len(self._data)

    def read_at(self, offset: int, length: int) -> bytes:
        return self._data[offset : offset + length]


class _DecryptedStream:
    """A stream that decrypts a section of a log data file as it is read."""

    def __init__(self, part: LogPart, read_at: _ReadAt, cipher: Cipher | None) -> None:
        self._read_at, self._at, self._size = read_at, 0, part.stored_size
        self._context = None if cipher is None else cipher.at(part.info.encryption.iv, 0)

    def read(self, size: int) -> bytes:
        size = min(size, self._size - self._at)
        data = self._read_at(self._at, size) if size else b""
        if len(data) < size:
            raise CorruptionError("the file is truncated")
        self._at += size
        return data if self._context is None else self._context.update(data)


def _check_stored(part: LogPart, read_at: _ReadAt) -> None:
    digest = hashlib.sha256()
    for chunk in iter(partial(_DecryptedStream(part, read_at, None).read, _CHUNK), b""):
        digest.update(chunk)
    if digest.digest() != part.info.encryption.checksum:
        raise CorruptionError("the SHA-256 of the encrypted bytes does not match the metadata")


def _batches(parts: Iterable[LogPart]) -> Iterator[list[LogPart]]:
    batch: list[LogPart] = []
    size = 0
    for part in parts:
        batch.append(part)
        size += part.stored_size
        if size >= _PREFETCH_BYTES or len(batch) == _PREFETCH_PARTS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _checked_records(part: LogPart, read: Callable[[int], bytes]) -> Iterator[Records]:
    info, digest = part.info, hashlib.sha256()
    rest, size, count = b"", 0, 0
    # Growing the chunk with an unfinished record keeps the copying linear.
    while size <= info.length and (
        chunk := read(min(max(_CHUNK, len(rest)), info.length - size + 1))
    ):
        digest.update(chunk)
        size += len(chunk)
        records, rest = split_records(rest + chunk)
        count += len(records)
        yield records
    if size != info.length:
        raise CorruptionError(f"its records do not have the recorded size of {info.length} bytes")
    if digest.digest() != info.sha256:
        raise CorruptionError("its SHA-256 does not match the metadata")
    if rest or count != info.number_of_entries:
        raise CorruptionError(f"it has {count} whole records, not {info.number_of_entries}")


def split_records(data: bytes) -> tuple[Records, bytes]:
    """Return the whole records at the start of `data`, and the bytes after them."""
    records: Records = []
    length_at, at, size = _LENGTH.unpack_from, 0, len(data)
    while at + 4 <= size:
        key_size = length_at(data, at)[0]
        if key_size < _LEAST_KEY:
            raise CorruptionError("a record's key is too short")
        value_at = at + key_size + 8
        if value_at > size or (end := value_at + length_at(data, value_at - 4)[0]) > size:
            break
        records.append((data[at + 4 : value_at - 4], data[value_at:end]))
        at = end
    return records, data[at:]
