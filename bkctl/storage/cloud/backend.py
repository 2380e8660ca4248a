"""Implement the logic that all cloud backends share: naming, verified reads and file uploads.

    bucket/<prefix>/<object name>

A small file is sent in one request. A larger file is uploaded in chunks, and its Upload is kept
after a failed call, so that the next call for the same file resumes it.
"""

from __future__ import annotations

import base64
import math
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, ClassVar

from msgspec import Struct

from bkctl.codec.crc32c import crc32c
from bkctl.errors import StorageError
from bkctl.process.shortage import os_error_reason
from bkctl.storage.base import (
    DeniedError,
    NotFoundError,
    ObjectInfo,
    RandomReader,
    Storage,
    TransientError,
    changed,
    check_name,
    check_size,
    failure,
    folder_parts,
    is_valid_name,
    not_found,
)
from bkctl.storage.cloud.failures import damaged
from bkctl.storage.cloud.file_part import FilePart
from bkctl.storage.cloud.options import chunk_size_option
from bkctl.storage.cloud.reader import Budget, CloudReader
from bkctl.storage.cloud.retention import ObjectLock, retention_option
from bkctl.storage.cloud.upload import Identity, UnfinishedUpload
from bkctl.storage.cloud.upload import Upload as Upload
from bkctl.storage.cloud.upload import UploadLostError as UploadLostError
from bkctl.storage.limit import TokenBucket
from bkctl.storage.spec import StorageSpec

# Files up to this size are read into memory and sent in one request.
_SINGLE_SIZE = 8 << 20
_MIN_BATCH_DELETE = 3
"""The minimum number of objects for which a batch deletion is used."""

DELETED_TOGETHER = "cannot be deleted, nor can the other objects in the same batch"


class ListingPage(Struct, frozen=True):
    """One page of results from listing a cloud bucket: the objects and the subdirectories found.

    A subdirectory is a prefix that object keys share, up to the listing's delimiter. An object's
    metadata has no version, and is None if the service omitted its size or time.
    """

    objects: tuple[tuple[str, ObjectMetadata | None], ...]
    prefixes: tuple[str, ...] = ()


class CloudStorage(Storage):
    """The base class of storages that keep their objects under a prefix in a cloud bucket."""

    # The service requires the size of every chunk except the last to be a multiple of this.
    chunk_multiple: ClassVar[int] = 1
    default_chunk_size: ClassVar[int] = 8 << 20
    most_deletes: ClassVar[int] = 0

    def __init__(self, spec: StorageSpec) -> None:
        self._url = spec.display
        self._root = f"{spec.prefix}/" if spec.prefix else ""
        self._chunk_size = chunk_size_option(spec, self.chunk_multiple, self.default_chunk_size)
        self._tokens = TokenBucket(spec.rate_limit) if spec.rate_limit else None
        self._take = self._tokens.take if self._tokens else None
        self._retention = retention_option(spec)
        self._is_checked = False
        self._deletes_many = True
        self._budget = Budget()
        self._download_counters: list[Callable[[int], None]] = []
        # One thread at a time saves a file under one name, so each entry has one user.
        self._uploads: dict[str, UnfinishedUpload] = {}

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._url!r})"

    @property
    def url(self) -> str:
        """The storage URL, secrets masked."""
        return self._url

    @property
    def retention_seconds(self) -> float:
        return 0.0 if self._retention is None else self._retention.span.total_seconds()

    def _key(self, name: str) -> str:
        check_name(name)
        return self._root + name

    def stat(self, name: str) -> ObjectInfo | None:
        stored = self.head(name)
        return None if stored is None else _info(name, stored)

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        folder = self._folder(prefix)
        start = self._root + after if after else ""
        for page in self._pages(prefix, folder, start):
            for key, listed in page.objects:
                name = key[len(self._root) :]
                if is_valid_name(name) and name > after and (stored := listed or self.head(name)):
                    yield _info(name, stored)

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        folder = self._folder(prefix)
        found = {
            key[len(folder) :].rstrip("/")
            for page in self._pages(prefix, folder, "", delimiter="/")
            for key in page.prefixes
        }
        return tuple(sorted(filter(is_valid_name, found)))

    def list_names(self, prefix: str) -> tuple[str, ...]:
        folder = self._folder(prefix)
        found = {
            key[len(folder) :].rstrip("/")
            for page in self._pages(prefix, folder, "", delimiter="/")
            for key in (*page.prefixes, *(each for each, _ in page.objects))
        }
        return tuple(sorted(filter(is_valid_name, found)))

    def _folder(self, prefix: str) -> str:
        return self._root + "".join(f"{part}/" for part in folder_parts(prefix))

    def read(self, name: str, limit: int | None = None) -> bytes:
        """Return an object's content, verified against the service's checksum."""
        stored = self._require(name)
        check_size(self.url, name, stored.size, limit)
        if stored.size == 0:
            return b""
        try:
            return self._get(name, stored, 0, stored.size)
        except NotFoundError as e:
            # The object changed after the lookup. A retry finds the new version, or no object.
            raise TransientError(str(e)) from e

    def open(self, name: str) -> RandomReader:
        """Open an object for reading at any offset; all reads use the version that exists now."""
        return self._reader(name, self._require(name), b"")

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        found = self._get_end(name, length, size)
        return self.open(name) if found is None else self._reader(name, *found)

    def _reader(self, name: str, stored: ObjectMetadata, tail: bytes) -> CloudReader:
        def get(offset: int, length: int) -> bytes:
            data = self._get(name, stored, offset, length)
            self._on_download(length)
            return data

        if tail:
            self._on_download(len(tail))
        return CloudReader(get, stored.size, stored.crc32c, tail, self._budget)

    def report_downloads(self, on_download: Callable[[int], None]) -> bool:
        self._download_counters.append(on_download)
        return True

    def _on_download(self, size: int) -> None:
        for count in self._download_counters:
            count(size)

    def _require(self, name: str) -> ObjectMetadata:
        stored = self.head(name)
        if stored is None:
            raise not_found(self.url, name)
        return stored

    def _check_length(self, name: str, data: bytes, expected: int, requested: int) -> None:
        """Raise TransientError unless a download has the `expected` number of bytes."""
        if len(data) != expected:
            received = f"received {len(data)} bytes instead of {requested}"
            raise damaged(self.url, name, f"was not downloaded correctly: {received}")

    def _check_crc32c(self, name: str, data: bytes, stored: ObjectMetadata, label: str) -> None:
        """Raise TransientError if `data` is the entire object, and its CRC-32C is wrong."""
        if len(data) == stored.size and stored.crc32c not in (None, crc32c(data)):
            raise damaged(self.url, name, f"was corrupted during download ({label} mismatch)")

    def write(self, name: str, data: bytes) -> None:
        self._put(name, data, exclusive=False)

    def create(self, name: str, data: bytes) -> None:
        self._check_once()
        self._put(name, data, exclusive=True)

    def _check_once(self) -> None:
        """Check that the bucket's settings allow bkctl to write backups, unless already checked."""
        # Every writer gets here, because it starts by creating or taking over a repository lock.
        if not self._is_checked:
            self._check_place()
            self._is_checked = True

    def create_retained(self, name: str, data: bytes) -> None:
        until = None if self._retention is None else self._retention.until()
        self._put(name, data, exclusive=True, until=until)

    def retain(self, name: str) -> None:
        if self._retention is None:
            return
        until = self._retention.until()
        try:
            self._retain(name, ObjectLock(until, self._retention.mode))
        except TransientError:
            raise
        except StorageError:
            # Services refuse to shorten an existing retention period.
            stored = self.head(name)
            if stored is None or stored.kept_until < until.timestamp():
                raise

    def is_retained(self, name: str, until: float) -> bool:
        old = self._require(name).lock
        return self._lock_until(until).at_least(old) == old

    def extend_retention(self, name: str, until: float) -> None:
        # Azure would shorten a period if asked to, and all services refuse a weaker mode.
        old = self._require(name).lock
        new = self._lock_until(until).at_least(old)
        if new != old:
            self._retain(name, new, changes_mode=old is not None and old.mode != new.mode)

    def _lock_until(self, until: float) -> ObjectLock:
        assert self._retention is not None
        end = datetime.fromtimestamp(math.ceil(until), UTC)
        return ObjectLock(end, self._retention.mode)

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        self._check_once()
        stored = self.head(name)
        if stored is None or stored.size != len(old):
            raise changed(self.url, name)
        try:
            if old and self._get(name, stored, 0, stored.size) != old:
                raise changed(self.url, name)
        except NotFoundError:
            raise changed(self.url, name) from None
        if new is None:
            self._delete_version(name, stored.version)
        else:
            self._put(name, new, exclusive=False, version=stored.version)

    def save_file(self, name: str, path: Path) -> None:
        check_name(name)
        with self._opened(name, path) as file:
            identity = Identity.of(file)
            whole = self._part(name, file, 0, identity.size)
            try:
                if identity.size <= min(self._chunk_size, _SINGLE_SIZE):
                    self._put(name, whole.data(), exclusive=False, is_file=True)
                    self._check_unchanged(name, file, identity)
                else:
                    self._upload(name, file, identity)
            except DeniedError:
                # An attempt whose response was lost may have stored the file already.
                found = self.head(name)
                if found is None or (found.size, found.crc32c) != (identity.size, whole.crc32c()):
                    raise
        try:
            path.unlink()
        except OSError as e:
            raise self._local_failure(name, path, e) from e

    def _upload(self, name: str, file: BinaryIO, identity: Identity) -> None:
        unfinished = self._get_or_start_upload(name, identity)
        try:
            if unfinished.upload is None:
                unfinished.upload = self._begin_upload(name, file, identity.size)
            else:
                unfinished.upload.resume(file)
            upload = unfinished.upload
            while upload.offset < identity.size:
                size = min(self._chunk_size, identity.size - upload.offset)
                upload.send(self._part(name, file, upload.offset, size))
                self._check_unchanged(name, file, identity)
            upload.complete()
        except UploadLostError:
            unfinished.upload = None
            raise
        except TransientError as e:
            # Measure progress across all attempts, or a repeatedly lost upload would be retried
            # forever.
            reached = unfinished.upload.offset if unfinished.upload else -1
            e.progressed = reached > unfinished.furthest
            unfinished.furthest = max(unfinished.furthest, reached)
            raise
        except BaseException:
            self._abort_upload(name)
            raise
        self._uploads.pop(name, None)

    def _get_or_start_upload(self, name: str, identity: Identity) -> UnfinishedUpload:
        """Return the record that tracks the upload of a local file to the object `name`.

        The record of an interrupted upload is reused if `identity` shows that the local file has
        not changed. Otherwise that upload is aborted and a new record is created.
        """
        unfinished = self._uploads.get(name)
        if unfinished is not None and unfinished.identity != identity:
            self._abort_upload(name)
            unfinished = None
        if unfinished is None:
            unfinished = self._uploads[name] = UnfinishedUpload(identity)
        return unfinished

    def _abort_upload(self, name: str) -> None:
        unfinished = self._uploads.pop(name, None)
        if unfinished is not None and unfinished.upload is not None:
            # The service cleans up eventually, and the original error is the one to report.
            with suppress(StorageError):
                unfinished.upload.abort()

    def _opened(self, name: str, path: Path) -> BinaryIO:
        try:
            return path.open("rb", buffering=0)
        except OSError as e:
            raise self._local_failure(name, path, e) from e

    def _part(self, name: str, file: BinaryIO, offset: int, size: int) -> FilePart:
        def problem(error: OSError | None) -> StorageError:
            if error is None:
                return self._changed(name, file)
            return self._local_failure(name, Path(file.name), error)

        return FilePart(file, offset, size, problem)

    def _check_unchanged(self, name: str, file: BinaryIO, identity: Identity) -> None:
        if Identity.of(file) != identity:
            raise self._changed(name, file)

    def _changed(self, name: str, file: BinaryIO) -> StorageError:
        what = f"{file.name} changed while it was being uploaded"
        return failure(
            self.url,
            name,
            what,
            "make sure that no other process writes to the temporary directory",
        )

    def _local_failure(self, name: str, path: Path, error: OSError) -> StorageError:
        what = f"{path} cannot be read or removed ({os_error_reason(error)})"
        return failure(self.url, name, what, "check the temporary directory")

    @property
    def deletes_at_once(self) -> int:
        return self.most_deletes if self._deletes_many else 0

    def delete_together(self, names: Sequence[str]) -> Sequence[str]:
        if len(names) < _MIN_BATCH_DELETE:
            return names
        left = self._delete_many(names)
        self._deletes_many = left is not None
        return names if left is None else left

    def close(self) -> None:
        """Abort unfinished uploads and close the connections."""
        for name in tuple(self._uploads):
            self._abort_upload(name)
        self._disconnect()
        if self._tokens is not None:
            self._tokens.close()

    # Each backend implements the methods below. They take object names and raise as Storage does.

    @abstractmethod
    def head(self, name: str) -> ObjectMetadata | None:
        """Return an object's metadata, or None if it does not exist."""

    @abstractmethod
    def _pages(
        self, prefix: str, folder: str, start: str, delimiter: str = ""
    ) -> Iterator[ListingPage]:
        """List the objects whose full names in the bucket begin with `folder`, in sorted pages.

        Names that sort before `start` are skipped; each service decides whether `start` itself is
        listed. `prefix` is the directory name to show in error messages.
        """

    @abstractmethod
    def _get(self, name: str, stored: ObjectMetadata, offset: int, length: int) -> bytes:
        """Download exactly `length` bytes at `offset` from the object version `stored`.

        `length` must be positive. If the entire object is read, its checksum is verified.
        """

    @abstractmethod
    def _get_end(self, name: str, length: int, size: int) -> tuple[ObjectMetadata, bytes] | None:
        """Fetch an object's metadata and its last `length` bytes with a single request.

        Returns None if the metadata cannot be obtained this way. Raises NotFoundError if the object
        does not exist.

        `size` is the object's expected size, or 0 if it is unknown. If `size` is wrong, fewer bytes
        or none may be returned. If the bytes are the entire object, its checksum is verified.
        """

    @abstractmethod
    def _check_place(self) -> None:
        """Raise StorageError unless the bucket's settings allow bkctl to use it.

        The bucket must support the storage URL's options. It must also allow the repository's lock
        file to be replaced and deleted, which some buckets forbid for all objects.
        """

    @abstractmethod
    def _put(
        self,
        name: str,
        data: bytes,
        *,
        exclusive: bool,
        version: str | None = None,
        until: datetime | None = None,
        is_file: bool = False,
    ) -> None:
        """Upload `data` as the object `name` in a single request.

        exclusive  if true, raise AlreadyExistsError if the object exists
        version    if set, raise ChangedError unless the object still has this ETag or generation
        until      if set, protect the object from deletion until this time
        is_file    if true, use the storage class from the URL, as for all large files. Other
                   objects use the default class, because they are read again soon and some
                   classes take hours to read.
        """

    @abstractmethod
    def _retain(self, name: str, lock: ObjectLock, *, changes_mode: bool = False) -> None:
        """Protect an object from deletion; `changes_mode` replaces a lock in governance mode."""

    @abstractmethod
    def _begin_upload(self, name: str, file: BinaryIO, size: int) -> Upload:
        """Start a chunked upload of a large file, without changing the file's read position."""

    @abstractmethod
    def _delete_many(self, names: Sequence[str]) -> Sequence[str] | None:
        """Delete several objects in one request, and return the names of those not deleted.

        Returns None if the service does not support batch deletion.
        """

    @abstractmethod
    def _delete_version(self, name: str, version: str) -> None:
        """Delete an object if it still has the given version; otherwise raise ChangedError."""

    @abstractmethod
    def _disconnect(self) -> None:
        """Close connections; may be called twice."""


def _info(name: str, stored: ObjectMetadata) -> ObjectInfo:
    return ObjectInfo(name, stored.size, stored.modified, stored.kept_until, stored.is_archived)


def encode_crc32c(crc: int) -> str:
    """Encode a CRC-32C as the cloud services do: base64 of 4 bytes, big-endian."""
    return base64.b64encode(crc.to_bytes(4, "big")).decode()


def decode_crc32c(encoded: str) -> int:
    """Decode a CRC-32C from base64; raise ValueError if the text is malformed."""
    return int.from_bytes(base64.b64decode(encoded), "big")


class ObjectMetadata(Struct, frozen=True):
    """The metadata of one version of an object in a cloud bucket.

    modified    the time of the last write, in Unix seconds
    version     the object's generation or ETag
    crc32c      the checksum that the service reports, if any
    kept_until  the Unix time until which the object is protected from deletion, or 0 if it is
                not protected
    lock        the object's own retention, without holds; only `head` sets it
    is_archived whether its storage class is an archive; only a listing sets it
    """

    size: int
    modified: float
    version: str
    crc32c: int | None = None
    kept_until: float = 0.0
    lock: ObjectLock | None = None
    is_archived: bool = False
