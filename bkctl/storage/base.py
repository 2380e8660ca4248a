"""Define the interface to backup storage: named objects at a URL.

A storage is a flat set of objects that are never modified in place. Names are relative and
separated by '/'. A "folder" is only a common name prefix, and disappears with its last object.
These rules hold for every backend and every wrapper (retry, rate limit, metrics):

  atomic     an object is visible completely or not at all, even if the process is killed
  durable    once write, create or save_file(s) returns, the object survives a power failure
  threads    all methods are thread-safe; a storage cannot be pickled, but its StorageSpec can
  errors     every failure is a StorageError that names the URL, the object and what to check;
             only a TransientError is worth retrying
  retries    stat, the listings, read, open, write, delete and discard_staging may be retried
             after any failure; for create, exchange and save_file, see their docstrings
  secrets    no secret appears in `url`, in a repr or in an error
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError, ReadError, StorageError
from bkctl.process.shortage import NoThreadError
from bkctl.process.threads import Threads
from bkctl.storage.on_host import this_host

if TYPE_CHECKING:
    from typing import Self

    from bkctl.codec.encryption.cipher import Cipher

TEMPORARY_PREFIX = ".bkctl-tmp-"
STAGING_FOLDER = ".bkctl-staging"
MAX_NAME_BYTES = 1024
REQUEST_BYTES = 4 << 20
"""The size of the requests in which a large object is downloaded."""

_HICCUP_SECONDS = 0.01
_CALLS_AT_A_TIME = 8
_CALLS_WAITING = 64


class AlreadyExistsError(StorageError):
    """An error raised when an object cannot be created because its name is already in use."""


class ChangedError(StorageError):
    """An error raised when a conditional update finds that another writer changed the object.

    The object may also have been deleted. Retrying does not help.
    """


class NotFoundError(StorageError):
    """The named object does not exist. Retrying does not help."""


class UnavailableError(StorageError):
    """The storage denied a request, or could not be reached. The object may be intact."""


class DeniedError(UnavailableError):
    """Raised if an object stays inaccessible until someone acts, while others may be accessible.

    The causes are permissions, an archive storage class, and a disabled encryption key.
    `modified` is the Unix time of the last change to its top-level directory, or 0 if unknown.
    `url` is that of the storage that has refused.
    """

    modified = 0.0

    def __init__(self, message: str, url: str = "") -> None:
        super().__init__(message)
        self.url = url


class MissingTargetError(ReadError):
    """Raised if a backup was replaced with a link at the Unix time `modified`, and is not there."""

    modified = 0.0


class UnreadableFileError(ReadError):
    """Raised if the disk or the file system fails each time that a data file is read.

    Checks record such a file as corrupt. Metadata raises a plain ReadError, which makes its backup
    unreadable instead, so that `prune` keeps whatever the backup may depend on.
    """

    kind = CorruptionError.kind
    FINDING = "cannot be read, because the disk or the file system fails"


class NoSpaceError(UnavailableError):
    """Raised if the file system is full or the quota is used up.

    An object that contains only zeros may still fit, because it is written as a sparse file.
    """


class TransientError(StorageError):
    """A temporary storage failure, after which the request is worth retrying.

    Examples are a busy service, a lost connection and a corrupt transfer.

      progressed  whether this attempt stored more of a file than the previous one, so that the
                  caller may reset its retry deadline
      is_answer   whether the service responded at all
      pause       the number of seconds that the service asked the client to wait
    """

    def __init__(
        self,
        message: str,
        *,
        progressed: bool = False,
        is_answer: bool = False,
        pause: float = 0.0,
    ) -> None:
        super().__init__(message)
        self.progressed, self.is_answer, self.pause = progressed, is_answer, pause


class ObjectInfo(Struct, frozen=True):
    """The metadata of one object (file) in backup storage.

    size        the object's length in bytes
    modified    the time of the last write, in Unix seconds
    kept_until  the Unix time until which the service prevents deletion: infinity for a legal
                hold, and 0 if the object is not protected. `Storage.stat` always sets this
                field; a listing sets it only if that needs no extra request.
    may_be_denied  whether a listing shows an archive storage class, or an owner or mode that may
                keep this user from reading the object
    """

    name: str
    size: int
    modified: float
    kept_until: float = 0.0
    may_be_denied: bool = False


def failure(url: str, name: str, what: str, check: str) -> StorageError:
    """Build a StorageError that says what went wrong with the object `name` in the storage `url`.

    `what` describes the problem, such as "cannot be read". `check` advises the user, such as "check
    the network". On a topology's host, the message names that host.
    """
    if host := this_host().name:
        what = f"{what} on host {host}"
    return StorageError(_line(url, name, what, check))


def already_exists(url: str, name: str) -> AlreadyExistsError:
    """Build the error for a `create` of an object that already exists."""
    return AlreadyExistsError(_line(url, name, "already exists", "another run may have written it"))


def changed(url: str, name: str) -> ChangedError:
    """Build the error for a conditional update of an object that another writer has changed."""
    return ChangedError(
        _line(url, name, "changed since it was last read", "another run changed or removed it")
    )


def not_found(url: str, name: str) -> NotFoundError:
    """Build the error for a read of an object that does not exist."""
    return NotFoundError(_line(url, name, "no such object", "check the storage URL and the name"))


def check_size(url: str, name: str, size: int, limit: int | None) -> None:
    """Raise StorageError if an object has more bytes than the `limit` of a `read`."""
    if limit is not None and size > limit:
        what = f"has {size} bytes where at most {limit} are expected"
        raise failure(url, name, what, "the object is corrupt or was not written by bkctl or br")


def _line(url: str, name: str, what: str, check: str) -> str:
    return f"{url}: {name}: {what}; {check}" if name else f"{url}: {what}; {check}"


def check_name(name: str) -> None:
    """Raise StorageError unless `name` is a safe, relative object name.

    Names come from untrusted files. A name is rejected if it could escape the storage's root, have
    different meanings on different systems, be mistaken for a temporary file, or contain terminal
    control characters.
    """
    problem = _name_problem(name)
    if problem:
        quoted_name = ascii(name if len(name) <= 80 else name[:77] + "...")
        raise StorageError(f"invalid object name {quoted_name}: {problem}")


def is_valid_name(name: str) -> bool:
    """Return whether `check_name` accepts `name`."""
    return not _name_problem(name)


def _name_problem(name: str) -> str:
    if not name:
        return "the name is empty"
    if not name.isprintable():
        return "the name contains control or unprintable characters"
    if len(name.encode()) > MAX_NAME_BYTES:
        return f"the name is longer than {MAX_NAME_BYTES} bytes"
    if "\\" in name:
        return "the name contains a backslash"
    if name.startswith("/"):
        return "the name is absolute, and must be relative"
    for part in name.split("/"):
        if part in ("", ".", ".."):
            return f"the name contains the path component {part!r}"
        if is_temporary(part):
            return f"{part!r} is reserved for temporary files"
    return ""


def is_temporary(part: str) -> bool:
    """Return whether a path component names a temporary file or directory rather than an object."""
    return part == STAGING_FOLDER or part.startswith(TEMPORARY_PREFIX)


def folder_parts(prefix: str) -> tuple[str, ...]:
    """Split a directory path within the storage into its components.

    An empty path means the storage's root. A trailing slash is ignored.
    """
    folder = prefix[:-1] if prefix.endswith("/") else prefix
    if not folder:
        return ()
    check_name(folder)
    return tuple(folder.split("/"))


def end_to_fetch(size: int, whole: int = REQUEST_BYTES) -> int:
    """Return how many last bytes to fetch when an SST file of `size` bytes is opened.

    That is a file of up to `whole` bytes, or else its index (about 1/400), properties and footer.
    """
    return size if 0 < size <= whole else min(max(64 << 10, size // 256), REQUEST_BYTES)


def open_whole(
    open_end: Callable[[str, int, int], RandomReader],
    name: str,
    size: int,
    *,
    is_throttled: bool = False,
) -> RandomReader:
    """Open an object of about `size` bytes with `open_end`, to read all of it in order.

    If the reads are throttled, nothing is downloaded ahead of them.
    """
    reader = open_end(name, 1 if is_throttled else end_to_fetch(size), size)
    reader.expect(0, 0 if is_throttled else reader.size)
    return reader


def map_concurrently[A, B](call: Callable[[A], B], arguments: Iterable[A]) -> list[B]:
    """Call `call` on each argument, eight at a time in threads, and return the results in order.

    Raises the exception of the first call that fails, and cancels the calls that have not started.
    """
    results: list[B] = []
    # Limit the queue, because there may be a hundred thousand calls.
    pending: deque[Future[B]] = deque()
    failures: list[Exception] = []

    def unless_failed(argument: A) -> B:  # An earlier call can still be waiting for its retry.
        if failures:
            raise failures[0]
        try:
            return call(argument)
        except Exception as e:
            failures.append(e)
            raise

    with Threads(_CALLS_AT_A_TIME, thread_name_prefix="storage") as threads:
        try:
            for argument in arguments:
                if len(pending) == _CALLS_WAITING:
                    results.append(pending.popleft().result())
                try:
                    pending.append(threads.submit(unless_failed, argument))
                except NoThreadError:
                    results.append(call(argument))  # nothing is pending without a thread
            while pending:
                results.append(pending.popleft().result())
        finally:
            for left in pending:
                left.cancel()
    return results


def read_many[A, B](read: Callable[[A], B], arguments: Iterable[A]) -> list[B]:
    """Call the function `read` on each argument, and return the results.

    The calls run one after another at first. They switch to threads once they spend more time
    waiting than computing. Threads are not used from the start because they make reads of cached
    files twice as slow.
    """
    results: list[B] = []
    remaining = iter(arguments)
    started_at, cpu_at_start = time.monotonic(), time.thread_time()
    for argument in remaining:
        results.append(read(argument))
        if (
            time.monotonic() - started_at
            > 2 * (time.thread_time() - cpu_at_start) + _HICCUP_SECONDS
        ):
            return results + map_concurrently(read, remaining)
    return results


class RandomReader(ABC):
    """A thread-safe reader of arbitrary byte ranges of one object."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The object's length in bytes when it was opened."""

    @property
    def crc32c(self) -> int | None:
        """The CRC-32C that the service stores for the entire object, or None if it stores none."""
        return None

    @abstractmethod
    def read_at(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, or fewer if the object ends first.

        Never allocates more than the object's size, however large `length` is. Raises ValueError
        for a negative argument, and StorageError if the read fails.
        """

    def expect(self, start: int, stop: int) -> None:  # noqa: B027 - only a download can run ahead
        """Announce that the bytes `[start, stop)` will be read in order.

        A cloud storage downloads them ahead, and no longer guesses from the reads themselves.
        """

    def release(self) -> None:  # noqa: B027 - as for `expect`
        """Free the bytes that were downloaded ahead. The reader stays usable."""

    def _available(self, offset: int, length: int) -> int:
        """Return how many of `length` bytes at `offset` exist; raise ValueError if negative."""
        if offset < 0 or length < 0:
            raise ValueError(
                f"cannot read {length} bytes at offset {offset}: check the length and the offset; "
                "neither may be negative"
            )
        return min(length, max(self.size - offset, 0))

    def close(self) -> None:  # noqa: B027 - closing is optional for a reader that holds nothing
        """Release the reader's resources. It may be closed twice, but not read afterwards."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class Storage(ABC):
    """The interface to a backup storage: a local directory or a bucket that holds named objects.

    Writes are atomic and durable, all methods are thread-safe, and failures raise StorageError.
    """

    meta_cipher: Cipher | None = None
    """The key for encrypted backup metadata. Without it, only the public files are read."""
    salvages_reports = False
    """Whether the usable part of a corrupt report.json is read, as --skip-damaged asks."""

    @property
    @abstractmethod
    def url(self) -> str:
        """The storage URL with secrets masked, safe to print and to store."""

    @property
    def discards(self) -> bool:
        """Whether this storage discards everything that is written to it, as `noop://` does."""
        return False

    @property
    def retains(self) -> bool:
        """Whether the URL sets a retention period during which backup files cannot be deleted."""
        return self.retention_seconds > 0

    @property
    def retention_seconds(self) -> float:
        """The retention period that the URL sets, or 0."""
        return 0.0

    def is_overlay(self, folder: str) -> bool:
        """Return whether `folder` is a temporary directory that only appears to be stored here."""
        return False

    def is_br_snapshot(self, folder: str) -> bool:
        """Return whether `folder` shows a backup in br's repository layout, which is read-only."""
        return False

    @abstractmethod
    def stat(self, name: str) -> ObjectInfo | None:
        """Return an object's size and modification time, or None if it does not exist."""

    @abstractmethod
    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        """Yield all objects under the directory `prefix`, recursively, sorted by name.

        Names up to and including `after` are skipped, so that an interrupted listing can resume.
        Temporary files are not listed, and a missing directory is listed as empty. If the bucket or
        root directory itself is missing, listing the root raises StorageError, because an empty
        result would hide a mistyped URL. That error is a NotFoundError if a write would create the
        root.
        """

    @abstractmethod
    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        """Return the sorted base names of the directories directly under `prefix`.

        A missing bucket or root directory is an error, as in `list`.
        """

    @abstractmethod
    def list_names(self, prefix: str) -> tuple[str, ...]:
        """Return the sorted base names of the directories and objects directly under `prefix`.

        It costs the same requests as `list_folders`, and has the same errors.
        """

    @abstractmethod
    def read(self, name: str, limit: int | None = None) -> bytes:
        """Return the entire content of an object.

        Raises StorageError if the object is larger than `limit` bytes, which protects against
        oversized objects that should be small. Raises NotFoundError if it does not exist.
        """

    @abstractmethod
    def open(self, name: str) -> RandomReader:
        """Open an object for reading at any offset. Raises NotFoundError."""

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        """Open an object like `open`, with a hint that its last `length` bytes will be read first.

        A cloud storage can then fetch those bytes in the request that opens the object. `size` is
        the object's expected size, or 0 if it is unknown.
        """
        del length, size
        return self.open(name)

    def report_downloads(self, on_download: Callable[[int], None]) -> bool:
        """Have the size of each download of a reader reported, whether or not it is used.

        Earlier callbacks stay. Return False if this storage's readers fetch exactly what is read,
        and report nothing.
        """
        del on_download
        return False

    @abstractmethod
    def write(self, name: str, data: bytes) -> None:
        """Write an object, atomically replacing any object with the same name."""

    @abstractmethod
    def create(self, name: str, data: bytes) -> None:
        """Write an object only if its name is unused; otherwise raise AlreadyExistsError.

        Exactly one of any number of concurrent callers succeeds, across processes and machines.
        After any other failure the object may or may not exist. A caller that retries and gets
        AlreadyExistsError must compare the content, because its own earlier attempt may have
        succeeded.
        """

    def create_retained(self, name: str, data: bytes) -> None:
        """Create a new object, and protect it from deletion if the URL sets a retention period.

        Raises AlreadyExistsError if the object exists.
        """
        self.create(name, data)

    def retain(self, name: str) -> None:  # noqa: B027 - most storages have no retention
        """Protect an existing object from deletion and replacement for the URL's retention period.

        Does nothing if the storage URL sets no retention period. A longer existing period is kept.
        This cannot be undone.
        """

    def is_retained(self, name: str, until: float) -> bool:
        """Return whether an object is protected up to a Unix time, in at least the URL's mode.

        A legal hold does not count, because it can end at any time.
        """
        return False

    def extend_retention(self, name: str, until: float) -> None:  # noqa: B027 - as for `retain`
        """Protect an object up to a Unix time, keeping a longer period or a stricter mode."""

    @abstractmethod
    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        """Atomically replace an object's content with `new`, provided that it is still `old`.

        If `new` is None, the object is deleted. Raises ChangedError if the content is not `old`. Of
        several concurrent callers that expect the same content, exactly one succeeds, even across
        machines. After any other failure, the object may or may not have been replaced.

        All writers of the object must use `create` and `exchange`, and must never write the same
        content twice. If the service has no conditional delete, the content is compared just before
        deletion.
        """

    @abstractmethod
    def save_file(self, name: str, path: Path) -> None:
        """Store the finished local file at `path` as an object, atomically replacing any old one.

        The local file is moved or deleted. After a failure it still exists and the call may be
        retried, unless the object was already complete. A retry on the same storage resumes the
        upload where possible.
        """

    def save_files(self, folder: str, files: Mapping[str, Path]) -> None:
        """Store one or more local files as objects in the directory `folder`.

        No other writer may use the same names. As with `save_file`, each object appears atomically,
        and the local file is moved or deleted. After a failure some files may already be stored,
        and the call cannot be retried.
        """
        for name, path in files.items():
            self.save_file(f"{folder}/{name}", path)

    def staging_dir(self, backup_name: str) -> Path | None:
        """Create and return an empty, private directory for a backup's unfinished files.

        The directory is inside the storage, so `save_file` only has to rename the finished files.
        Only the run that writes the backup `backup_name` may use it.

        Returns None if the storage is not local. The caller then uses its own temporary directory.
        """
        return None

    def discard_staging(self, backup_name: str) -> None:  # noqa: B027 - nothing staged, nothing to do
        """Remove the temporary data that an unfinished backup left in the backup's directory.

        This covers temporary files and the staging directory, in which files are written before
        they are stored. If `backup_name` is "", remove the temporary files directly in the
        storage's root that are more than a day old.
        """

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete an object; do nothing if it does not exist."""

    def link_target(self, name: str) -> str:
        """Return the path that the top-level directory `name` is a symbolic link to, or ""."""
        return ""

    def remove_folder(self, name: str) -> None:  # noqa: B027 - most storages have no directories
        """Remove a directory tree that contains no objects, if the service has real directories.

        A directory that is not empty, or that the credentials may not remove, is left in place.
        """

    @property
    def deletes_at_once(self) -> int:
        """The most objects that one request can delete, or 0 if there is no batch deletion."""
        return 0

    def delete_together(self, names: Sequence[str]) -> Sequence[str]:
        """Delete several objects in one request, and return the names of those not deleted.

        The caller must delete the returned objects one by one.
        """
        return names

    def delete_all(self, names: Iterable[str]) -> None:
        """Delete the named objects concurrently or in batches, ignoring those that do not exist."""
        map_concurrently(self.delete, names)

    def close(self) -> None:  # noqa: B027 - closing is optional for a storage that holds nothing
        """Release connections. The storage may be closed twice, but not used afterwards."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
