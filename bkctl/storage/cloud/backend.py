"""What all clouds share: names below a bucket's prefix, whole reads, and uploads of files.

    bucket/<prefix>/<object name>

A small file goes out in one request. A larger one is uploaded chunk by chunk, and its Upload
outlives a failed call: the next call for the same file goes on from what the service already has.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import BinaryIO, ClassVar, Protocol

from msgspec import Struct

from bkctl.errors import StorageError
from bkctl.process.shortage import reason_of
from bkctl.storage.base import (
    NotFoundError,
    ObjectInfo,
    RandomReader,
    Storage,
    TransientError,
    changed,
    check_name,
    failure,
    folder_parts,
    not_found,
)
from bkctl.storage.cloud.file_part import FilePart
from bkctl.storage.cloud.options import chunk_size_option
from bkctl.storage.cloud.retention import retention_option
from bkctl.storage.cloud.upload import Identity, UnfinishedUpload
from bkctl.storage.cloud.upload import Upload as Upload
from bkctl.storage.cloud.upload import UploadLostError as UploadLostError
from bkctl.storage.limit import TokenBucket
from bkctl.storage.url import StorageSpec

# Up to this a file is sent out of memory.
_SINGLE_SIZE = 8 << 20
_FEW = 3
"""From so many on objects are deleted together."""

DELETED_TOGETHER = "cannot be deleted, nor what goes with it"


class ListingPage(Struct, frozen=True):
    """One page of a listing: objects by key, and common beginnings of keys up to a delimiter."""

    objects: tuple[tuple[str, Stored], ...]
    prefixes: tuple[str, ...] = ()


class CloudStorage(Storage):
    """Objects in a bucket, below the prefix of a storage URL."""

    # Chunks that the service takes are multiples of this, but for the last.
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
        # One thread at a time saves a file under one name, so each entry has one user.
        self._uploads: dict[str, UnfinishedUpload] = {}

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._url!r})"

    @property
    def url(self) -> str:
        """The storage URL, secrets masked."""
        return self._url

    @property
    def retains(self) -> bool:
        return self._retention is not None

    def _key(self, name: str) -> str:
        check_name(name)
        return self._root + name

    def stat(self, name: str) -> ObjectInfo | None:
        stored = self._head(name)
        return None if stored is None else _info(name, stored)

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        folder = self._folder(prefix)
        start = self._root + after if after else ""
        for page in self._pages(prefix, folder, start):
            for key, stored in page.objects:
                name = key[len(self._root) :]
                if _is_name(name) and name > after:
                    yield _info(name, stored)

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        folder = self._folder(prefix)
        found = {
            key[len(folder) :].rstrip("/")
            for page in self._pages(prefix, folder, "", delimiter="/")
            for key in page.prefixes
        }
        return tuple(sorted(filter(_is_name, found)))

    def _folder(self, prefix: str) -> str:
        return self._root + "".join(f"{part}/" for part in folder_parts(prefix))

    def read(self, name: str, limit: int | None = None) -> bytes:
        """The content is checked against the service's checksum of it."""
        stored = self._require(name)
        if limit is not None and stored.size > limit:
            what = f"has {stored.size} bytes where at most {limit} are expected"
            raise failure(self.url, name, what, "it is not what its name says")
        if stored.size == 0:
            return b""
        try:
            return self._get(name, stored, 0, stored.size)
        except NotFoundError as e:
            # Replaced since; another try finds the new version, or nothing.
            raise TransientError(str(e)) from e

    def open(self, name: str) -> RandomReader:
        """The reader stays with the version that it finds now."""
        return CloudReader(self, name, self._require(name))

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        found = self._get_end(name, length, size)
        return self.open(name) if found is None else CloudReader(self, name, *found)

    def _require(self, name: str) -> Stored:
        stored = self._head(name)
        if stored is None:
            raise not_found(self.url, name)
        return stored

    def read_version(self, name: str, stored: Stored, offset: int, length: int) -> bytes:
        """Read a part of one version of an object; all of `length` bytes must exist in it."""
        return self._get(name, stored, offset, length)

    def write(self, name: str, data: bytes) -> None:
        self._put(name, data, exclusive=False)

    def create(self, name: str, data: bytes) -> None:
        self._check_once()
        self._put(name, data, exclusive=True)

    def _check_once(self) -> None:
        """Look at the bucket, as whoever writes creates a lock first of all, or takes one over."""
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
            self._retain(name, until)
        except TransientError:
            raise
        except StorageError:
            # Services refuse to keep anything for a shorter time than they do.
            stored = self._head(name)
            if stored is None or stored.kept_until < until.timestamp():
                raise

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        self._check_once()
        stored = self._head(name)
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
            if identity.size <= min(self._chunk_size, _SINGLE_SIZE):
                part = self._part(name, file, 0, identity.size)
                self._put(name, part.data(), exclusive=False, is_file=True)
                self._check_unchanged(name, file, identity)
            else:
                self._upload(name, file, identity)
        try:
            path.unlink()
        except OSError as e:
            raise self._local_failure(name, path, e) from e

    def _upload(self, name: str, file: BinaryIO, identity: Identity) -> None:
        unfinished = self._taken_up(name, identity)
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
            # Counted over all tries, or an upload that is lost again and again would never end.
            reached = unfinished.upload.offset if unfinished.upload else -1
            e.progressed = reached > unfinished.furthest
            unfinished.furthest = max(unfinished.furthest, reached)
            raise
        except BaseException:
            self._forget(name)
            raise
        self._uploads.pop(name, None)

    def _taken_up(self, name: str, identity: Identity) -> UnfinishedUpload:
        """Give what an earlier call for the same file has left, or a new beginning."""
        unfinished = self._uploads.get(name)
        if unfinished is not None and unfinished.identity != identity:
            self._forget(name)
            unfinished = None
        if unfinished is None:
            unfinished = self._uploads[name] = UnfinishedUpload(identity)
        return unfinished

    def _forget(self, name: str) -> None:
        unfinished = self._uploads.pop(name, None)
        if unfinished is not None and unfinished.upload is not None:
            # The service's own clean-up comes later anyway; the first error is the one to tell.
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
        what = f"{file.name} changed while it was sent"
        return failure(self.url, name, what, "keep others out of the temporary directory")

    def _file_crc32c(self, name: str, file: BinaryIO, size: int) -> int:
        return self._part(name, file, 0, size).crc32c()

    def _local_failure(self, name: str, path: Path, error: OSError) -> StorageError:
        what = f"{path} cannot be read or removed ({reason_of(error)})"
        return failure(self.url, name, what, "check the temporary directory")

    def delete(self, name: str) -> None:
        self._delete(name)

    @property
    def deletes_at_once(self) -> int:
        return self.most_deletes if self._deletes_many else 0

    def delete_together(self, names: Sequence[str]) -> Sequence[str]:
        if len(names) < _FEW:
            return names
        left = self._delete_many(names)
        self._deletes_many = left is not None
        return names if left is None else left

    def close(self) -> None:
        """Uploads that were given up are aborted."""
        for name in tuple(self._uploads):
            self._forget(name)
        self._disconnect()
        if self._tokens is not None:
            self._tokens.close()

    # What a service has to do, by object name; all raise as Storage does.

    @abstractmethod
    def _head(self, name: str) -> Stored | None:
        """Look up an object."""

    @abstractmethod
    def _pages(
        self, prefix: str, folder: str, start: str, delimiter: str = ""
    ) -> Iterator[ListingPage]:
        """List the keys beginning with `folder` from `start` on, in order; `prefix` is for errors.

        `start` itself may be among them or not.
        """

    @abstractmethod
    def _get(self, name: str, stored: Stored, offset: int, length: int) -> bytes:
        """Read exactly `length` (> 0) bytes of a version, checked if they are all of it."""

    def _get_end(self, name: str, length: int, size: int) -> tuple[Stored, bytes] | None:
        """Look up an object by reading its last `length` bytes, all of them if it has fewer.

        It should have `size`, if that is not 0; of what has another fewer or none may come. What is
        all of it is checked. Raises NotFoundError; None where the answer does not tell.
        """
        del name, length, size
        return None

    @abstractmethod
    def _check_place(self) -> None:
        """Raise StorageError where the bucket cannot do what the URL asks, or hold no lock.

        A lock is replaced and deleted again, and some buckets allow that of nothing.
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
        """Put an object; `exclusive`: only if there is none (AlreadyExistsError).

        `version`: only if the object is still that one (ChangedError). `until`: so that it cannot
        be deleted before. `is_file`: of the storage class that the URL names, as all large files
        are; what is small is read again soon, and some classes take hours for that.
        """

    @abstractmethod
    def _retain(self, name: str, until: datetime) -> None:
        """Keep an object from being deleted before `until`."""

    @abstractmethod
    def _begin_upload(self, name: str, file: BinaryIO, size: int) -> Upload:
        """Begin the upload of a file of more than one chunk; reads `file` at most by offset."""

    @abstractmethod
    def _delete(self, name: str) -> None:
        """Delete an object, if it is there."""

    @abstractmethod
    def _delete_many(self, names: Sequence[str]) -> Sequence[str] | None:
        """Delete objects by one request; those it refused, None if the service has no such."""

    @abstractmethod
    def _delete_version(self, name: str, version: str) -> None:
        """Delete an object if it is still that version, else raise ChangedError."""

    @abstractmethod
    def _disconnect(self) -> None:
        """Close connections; may be called twice."""


def _info(name: str, stored: Stored) -> ObjectInfo:
    return ObjectInfo(name, stored.size, stored.modified, stored.kept_until)


def _is_name(name: str) -> bool:
    try:
        check_name(name)
    except StorageError:
        return False
    return True


class Stored(Struct, frozen=True):
    """One version of an object, named by `version` (a generation, an ETag).

    `modified` is in unix seconds. `crc32c` is what the service says of the content, None where it
    says nothing. `kept_until` is as in ObjectInfo.
    """

    size: int
    modified: float
    version: str
    crc32c: int | None = None
    kept_until: float = 0.0


class VersionedObjects(Protocol):
    """What a reader needs of its storage."""

    def read_version(self, name: str, stored: Stored, offset: int, length: int) -> bytes:
        """Read a part of one version of an object; all of `length` bytes must exist in it."""


class CloudReader(RandomReader):
    """Reads parts of one version of an object, of whose last bytes some may be at hand.

    Services keep a checksum of whole objects only, so a read of all of it is checked; for parts,
    the checksums of the format that is read must do.
    """

    def __init__(
        self, storage: VersionedObjects, name: str, stored: Stored, end: bytes = b""
    ) -> None:
        self._storage, self._name, self._stored = storage, name, stored
        self._end, self._end_at = end, stored.size - len(end)

    @property
    def size(self) -> int:
        """The object's length in bytes."""
        return self._stored.size

    @property
    def crc32c(self) -> int | None:
        return self._stored.crc32c

    def read_at(self, offset: int, length: int) -> bytes:
        if offset < 0 or length < 0:
            raise ValueError(f"read of {length} bytes at {offset}")
        length = min(length, max(self._stored.size - offset, 0))
        if length == 0:
            return b""
        if offset >= self._end_at:
            return self._end[offset - self._end_at :][:length]
        return self._storage.read_version(self._name, self._stored, offset, length)
